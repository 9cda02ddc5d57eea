"""`theseus check` under torchrun on emulated GPUs with NVIDIA's NCCL, and the job that follows it."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.rigs.machine import STEADY_COPIES, on_own_core
from benchmarks.rigs.steps import Program
from benchmarks.rigs.training import Training, script_of

# `make test-wheel` names the command of an installed wheel.
THESEUS = os.environ.get("THESEUS_TEST_COMMAND") or str(Path(sys.executable).with_name("theseus"))


def with_its_library():
    """The emulated driver links to the checkout's library, which would take the place of the wheel's."""
    script = "from theseus_py.drop_in import library_path; print(library_path('libtheseus.so.0'))"
    library = subprocess.check_output([Path(THESEUS).with_name("python"), "-I", "-c", script], text=True).strip()
    return ["sh", "-c", 'LD_PRELOAD="$0:$LD_PRELOAD" exec "$@"', library]


def verdicts(job):
    files = job.folder.glob("host*/theseus/checks/*-*")
    return {file: file.stat().st_mtime_ns for file in files if file.suffix != ".lock"}


@pytest.mark.realtime
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("verbs", [True, False], ids=["verbs", "tcp"])
@pytest.mark.exhaustive
def test_all_parts_pass_and_the_next_job_finds_their_verdicts(verbs):
    with Training(rate="200mbit", verbs=verbs) as job:
        steady = [*on_own_core("PET_NODE_RANK"), *with_its_library(), "env", *map("=".join, STEADY_COPIES.items())]
        # The emulated machine compiles kernels with g++.
        job.on_gpus(["--no-python", THESEUS, "check", "--time-limit", "120"], launcher=steady)
        job.finish(1200)
        result = json.loads((job.folder / "theseus-check.json").read_text())
        parts = {row["part"]: row for row in result["parts"]}
        assert len(parts) == 10 and {row["verdict"] for row in parts.values()} == {"ok"}, job.said()
        assert result["command"] == "theseus run -- PROGRAM" and not result["exclude"]
        assert "the net plugin carries the traffic" in parts["theseus run"]["note"]
        assert {len(each["seconds"]) for each in result["timings"] if each["bytes"] <= 256 << 10} == {3}
        unmeasured = [each["name"] for each in result["assumptions"] if each["measured"] is None]
        assert unmeasured == ([] if verbs else ["detours: a NIC writing to itself"])

        kept = verdicts(job)
        assert len(kept) == 2 * job.ranks  # of the kernels, and of the plugin
        job.lines.clear()
        job.on_gpus(script_of(Program("ddp", steps=2)), launcher=[*with_its_library(), THESEUS, "run", "--tune", "--"])
        job.finish()
        said = job.said(1000)
        assert "`theseus check` has passed for every GPU" in said and "the net plugin carries" in said, said
        assert verdicts(job) == kept
