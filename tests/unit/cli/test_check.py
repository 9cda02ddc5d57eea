"""`theseus check`: bfloat16, the settings that it ignores, and the cluster that a launcher gives it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
import pytest

from benchmarks.rigs import machine as gpu_machine
from theseus_py.check.trials import input_block
from theseus_py.spawn import Layout, free_port, rank_environment
from theseus_py.testbed import JobFailed, Testbed, missing

CHECK = [sys.executable, "-c", "from theseus_py.cli import main; main()", "check"]
TWO_HOSTS = Layout(2, hosts=2, rails=2)
Variables = Mapping[str, str]
needs_gpus = pytest.mark.skipif(
    not gpu_machine.FAKE_NCCL.exists(), reason="the emulated machine is not built: run make test"
)

# Loaded by every Python of a check, as sitecustomize. It takes the least instead of the greatest bfloat16.
WRONG_BFLOAT16 = """
from theseus_py import Communicator
right = Communicator.all_reduce
def wrong(self, send, recv, op="sum", **options):
    return right(self, send, recv, "min" if (op, send.dtype.name) == ("max", "bfloat16") else op, **options)
Communicator.all_reduce = wrong
"""
# The same for the processes of one rank: those of one part of the check do what `deed` says before they begin.
IN_PART = """
import os, signal, sys, time
if sys.argv[2:3] == ["{part}"] and os.environ["GROUP_RANK"] == "1":
    {deed}
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def result() -> dict:
    return json.loads(Path("theseus-check.json").read_text())


def check(ranks: Sequence[Variables], *arguments: str, launcher: Sequence[str] = ()) -> list[tuple[int, str]]:
    """Starts the command once for each environment. Returns each one's exit status and output."""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    started = [subprocess.Popen([*launcher, *CHECK, *arguments], env={**os.environ, **each}, **pipes) for each in ranks]
    outputs = [" ".join(each.communicate(timeout=280)[0].split()) for each in started]
    return [(each.returncode, output) for each, output in zip(started, outputs, strict=True)]


def job(layout: Layout, variables: Variables | None = None) -> list[dict[str, str]]:
    port, variables = free_port(), variables or {"THESEUS_DEVICE": "host", "CUDA_VISIBLE_DEVICES": ""}
    return [{**rank_environment(layout, rank, port), **variables} for rank in range(layout.ranks)]


def loading(code: str, folder: Path) -> dict[str, str]:
    (folder / "sitecustomize.py").write_text(code)
    return {"PYTHONPATH": str(folder)}


@pytest.mark.parametrize("ranks", [2, 32, 33, 1000])
def test_every_partial_sum_of_the_inputs_is_a_bfloat16(ranks: int) -> None:
    blocks = np.stack([input_block("bfloat16", 4099, ranks, rank, 0) for rank in range(ranks)])
    assert np.abs(blocks).sum(axis=0).max() <= 256
    assert blocks.any(axis=1).all(), "a rank whose input is lost would go unnoticed"


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("layout", "said"), [(Layout(3, 2, 2), "3 ranks on 2 hosts"), (Layout(2), "2 ranks on 1 host")]
)
@pytest.mark.slow
def test_a_job_passes_and_says_what_it_has_tried(layout: Layout, said: str) -> None:
    first, *others = check(job(layout))
    assert first[0] == 0 and f"ok: every kind of call among {said}" in first[1], first
    assert others == [(0, "")] * len(others)
    assert result()["passed"] and "No fault on" in Path("theseus-check.html").read_text()


def test_a_place_that_cannot_take_the_files_is_refused_at_once() -> None:
    for status, said in check(job(TWO_HOSTS), "--output", "missing/name"):
        assert status == 2 and "missing is no folder that can be written to" in said and "Listing" not in said, said


@pytest.mark.slow
def test_ranks_of_a_launch_without_name_and_address_meet() -> None:
    size = {"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_LOCAL_SIZE": "2", "THESEUS_DEVICE": "host"}
    first, second = check([{"OMPI_COMM_WORLD_RANK": rank, **size} for rank in "01"])
    assert (first[0], second[0]) == (0, 0) and "2 ranks on 1 host" in first[1], first


@pytest.mark.realtime
def test_a_missing_rank_is_named() -> None:
    [(status, said)] = check(job(TWO_HOSTS)[:1], "--time-limit", "12")
    assert status == 1 and "could not meet" in said and "ranks [1] did not" in said, said


@pytest.mark.exhaustive
@pytest.mark.realtime
def test_a_rail_that_carries_next_to_nothing_fails_the_check(tmp_path: Path) -> None:
    """With failover, the other rail would carry its messages."""
    if missing(priorities=False):
        pytest.skip("it needs virtual hosts: install pyroute2 and run as root")
    lines = []
    with Testbed(hosts=2, nics=2, rate="200mbit") as bed:
        bed.cap(1, 1, 0)
        command = [*CHECK, "--time-limit", "9", "--output", str(tmp_path / "theseus-check")]
        with pytest.raises(JobFailed):
            bed.launch(command, on_line=lambda _, line: lines.append(line)).wait(200)
    (finding,) = result()["findings"]
    assert "NIC eth1 of host host0" in finding["text"] and "NIC eth1 of host host1" in finding["text"], lines
    assert (result()["command"], result()["exclude"]) == ("", []), lines
    assert finding["kind"] == "paths_fail" and "nothing has arrived in time" in finding["text"], lines
    assert [row["part"] for row in result()["parts"] if row["verdict"] == "failed"] == ["host memory"], lines


@pytest.mark.sample(1)
@pytest.mark.realtime
@pytest.mark.parametrize(
    ("deed", "said"), [("time.sleep(600)", "killed after 5 s"), ("os.kill(os.getpid(), signal.SIGSEGV)", "SIGSEGV")]
)
def test_a_part_that_hangs_or_crashes_costs_its_row(deed: str, said: str, tmp_path: Path) -> None:
    variables = {"THESEUS_DEVICE": "host", **loading(IN_PART.format(part="on_host", deed=deed), tmp_path)}
    done = check(job(Layout(2, hosts=2), variables), "--time-limit", "5")
    assert [status for status, _ in done] == [1, 1]
    *_, failed, last = result()["parts"]
    assert failed["note"].startswith("on host1: ") and said in failed["note"] and last["part"] == "healing", done


@pytest.mark.exhaustive
def test_a_lost_process_leaves_what_was_found_until_then(tmp_path: Path) -> None:
    deed = "os.kill(os.getppid(), signal.SIGKILL)"
    variables = {"THESEUS_DEVICE": "host", **loading(IN_PART.format(part="on_host", deed=deed), tmp_path)}
    (status, said), _ = check(job(Layout(2, hosts=2), variables))
    assert status == 1 and "The check has ended early" in said and "rank 1" in result()["error"], said
    assert result()["hosts"][1]["nics"][0]["sends"] > 0 and not result()["command"]


@pytest.mark.slow
def test_a_check_that_is_killed_leaves_no_older_result(tmp_path: Path) -> None:
    Path("theseus-check.json").write_text('{"passed": true}')
    deed = "os.kill(os.getppid(), signal.SIGKILL)"
    check(
        [{"GROUP_RANK": "1", **loading(IN_PART.format(part="on_host", deed=deed), tmp_path)}],
        "--output",
        "theseus-check",
    )
    assert not result()["passed"] and "collectives in host memory" in result()["error"] and result()["hosts"]


@pytest.mark.slow
def test_a_wrong_bfloat16_between_hosts_fails_the_check(tmp_path: Path) -> None:
    done = check(job(TWO_HOSTS, {"THESEUS_DEVICE": "host", **loading(WRONG_BFLOAT16, tmp_path)}))
    assert [status for status, _ in done] == [1, 1]
    assert "AllReduce by max of 8 x bfloat16 gave" in done[0][1] and "in host memory" in done[0][1], done


@needs_gpus
@pytest.mark.slow
def test_a_wrong_bfloat16_on_a_gpu_fails_the_check(tmp_path: Path) -> None:
    [(status, said)] = check([{**gpu_machine.environment(tmp_path), **loading(WRONG_BFLOAT16, tmp_path)}])
    assert status == 1 and "x bfloat16 gave" in said and "on GPU" in said, said


@needs_gpus
@pytest.mark.exhaustive
def test_a_fault_of_the_job_in_a_settings_file_does_not_fail_the_gpus(tmp_path: Path) -> None:
    (tmp_path / ".nccl.conf").write_text("THESEUS_INIT_TIMEOUT=0.001\n")
    [(status, said)] = check([{**gpu_machine.environment(tmp_path), "HOME": str(tmp_path)}])
    assert status == 0 and "Passed" in said, said


@pytest.mark.exhaustive
@needs_gpus
@pytest.mark.realtime
def test_a_slow_gpu_is_named_and_the_other_host_goes_on(tmp_path: Path) -> None:
    ranks = job(Layout(2, hosts=2), {"FAKE_GPUS": "1", **gpu_machine.STEADY_COPIES})
    for number, rank in enumerate(ranks):
        (tmp_path / str(number)).mkdir()
        rank.update(gpu_machine.environment(tmp_path / str(number)))
    (tmp_path / "0" / "slow0").write_text("2")
    (status, said), _ = check(ranks, "--time-limit", "240", launcher=gpu_machine.on_own_core("RANK"))
    assert [(each["host"], each["kind"]) for each in result()["findings"]] == [("host0", "gpu_slow")], said
    assert status == 1 and "of its peers' rate" in said and "among 1 rank on 1 host" in said, said


@pytest.mark.exhaustive
@needs_gpus
@pytest.mark.realtime
def test_a_broken_gpu_is_named_and_its_peers_are_still_measured(tmp_path: Path) -> None:
    (tmp_path / "full1").touch()
    variables = gpu_machine.environment(tmp_path) | {
        "FAKE_GPUS": "3",
        "THESEUS_NCCL": "/missing",
        **gpu_machine.STEADY_COPIES,
    }
    [(status, said)] = check([variables], "--output", "theseus-check", "--time-limit", "240")
    (finding,) = result()["findings"]
    assert status == 1 and finding["gpu"] == "0000:e1:00.0" and "out of memory" in finding["text"], said
    assert ["peer" in gpu.get("rates", {}) for gpu in result()["hosts"][0]["gpus"]] == [True, False, True]


@needs_gpus
@pytest.mark.exhaustive
def test_without_nvrtc_the_copies_are_measured_and_no_host_is_excluded(tmp_path: Path) -> None:
    variables = {"FAKE_GPUS": "1", "THESEUS_NVRTC": "/missing"}
    [(status, said)] = check([gpu_machine.environment(tmp_path) | variables], "--output", "theseus-check.html")
    assert status == 1 and "only copies are measured" in said and not result()["exclude"], said
    assert [row["part"] for row in result()["parts"] if row["verdict"] == "failed"] == ["kernels on each host"], said


@needs_gpus
def test_generated_kernels_have_a_verdict_of_their_own(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "from theseus_py.check import survey; print(survey().gpus[0].path)"]
    environment = {**os.environ, **gpu_machine.environment(tmp_path)}
    default, interpreted, generated = (
        subprocess.check_output(command, env={**environment, "THESEUS_KERNELS": kernels})
        for kernels in ("auto", "interpreted", "generated")
    )
    assert default == interpreted != generated
