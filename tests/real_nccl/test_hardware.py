"""What `make hardware` and gpu_race do beside NVIDIA's NCCL, rehearsed on the emulated GPU machine."""

import json
import os
import subprocess
import sys

import pytest

from benchmarks.gpu.gpu_check import beside_nccl
from benchmarks.hardware import situations
from benchmarks.hardware.training import EMULATED_NCCL
from benchmarks.rigs import training
from benchmarks.rigs.machine import ROOT
from theseus_py.check.gpu.parts import Plan
from theseus_py.check.row import GOOD, LEFT_OUT
from theseus_py.check.runner import run_part


def rows_of(name, number, state):
    part, rows = [each for each in beside_nccl(Plan(True, False, 2), state) if each.name == name][number], []
    run_part(part, part.seconds, rows.append)
    return rows


@pytest.mark.usefixtures("newest")
@pytest.mark.parametrize("situation", situations.ALL, ids=lambda each: each.__name__)
def test_a_situation_ends_as_on_nccl_alone(situation, tmp_path):
    (row,) = rows_of("situations", situations.ALL.index(situation), tmp_path)
    # The emulated machine has no pools.
    assert row.verdict == (LEFT_OUT if situation is situations.pooled_memory else GOOD), row


@pytest.mark.realtime
@pytest.mark.timeout(1200)
@pytest.mark.usefixtures("newest")
def test_training_is_that_of_nccl_alone_in_every_way(tmp_path):
    if lacking := training.lacking(nccl=EMULATED_NCCL):
        pytest.skip(f"{lacking}: run make test-training as root")
    rows = rows_of("training", 0, tmp_path)
    assert [row.verdict for row in rows] == [GOOD] * 11, rows


def test_the_race_times_both_libraries(newest, tmp_path):
    options = "--ranks 2 --blocks 2 --sizes 64 --collectives all_reduce alltoall --rounds 2 --json"
    command = [sys.executable, "-m", "benchmarks", "gpu_race", *options.split(), tmp_path / "race.json"]
    subprocess.run(command, cwd=ROOT, env=os.environ | newest.environment(tmp_path), check=True)
    rows = json.loads((tmp_path / "race.json").read_text())["ranks"]["2"]["rows"]
    assert {row["verdict"] for row in rows} == {GOOD}, rows
    times = [row["values"]["times"] for row in rows if "times" in row["values"]]
    assert [[len(each[name]["gpu"]) for name in ("NCCL", "ours")] for each in times] == [[2, 2]] * 4
