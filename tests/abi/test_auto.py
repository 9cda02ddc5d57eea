"""THESEUS_DEVICE=auto on a fake machine with two GPUs and a real NCCL: unchanged jobs, `theseus check`, the tuner."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from abi.binding import IN_PROGRESS
from abi.test_process_group_nccl import python as python
from process.agents import WAIT_LIMIT, kill_agents
from process.processes import Ranks, one_host
from process.test_context import Log
from process.test_context_agents import Job

from benchmarks.rigs import machine as gpu_machine
from benchmarks.rigs.stubs import build as build_runtime
from theseus_py import _core
from theseus_py.errors import InvalidArgument
from theseus_py.spawn import free_port

pytestmark = [
    pytest.mark.skipif(shutil.which("c++") is None, reason="no C++ compiler: install g++"),
    pytest.mark.skipif(not gpu_machine.FAKE_NCCL.exists(), reason="the emulated machine is not built: run make test"),
]

THESEUS = [sys.executable, "-c", "from theseus_py.cli import main; main()"]
FIXTURE = Path(__file__).parents[1] / "golden" / "verdict-1.txt"
ON_NCCL = "theseus: GPU calls run on NCCL 2.27.7 because "
ON_BOTH = "theseus: GPU calls run on NCCL 2.27.7 or Theseus's kernels, whichever is faster, because `theseus check` has"
ON_OURS = "theseus: GPU calls run on Theseus's kernels because "
TUNE = {"THESEUS_TUNE": "1"}
NO_NCCL = {"THESEUS_NCCL": "/nowhere/libnccl.so.2"}
A_SUM = """
import numpy, theseus_py
from theseus_py import device

ranks = theseus_py.init_all(2, [0, 1])
with theseus_py.group():
    for gpu, rank in enumerate(ranks):
        rank.all_reduce(device.from_numpy(numpy.ones(4, "float32"), gpu))
"""
SMALL, LARGE = 1 << 10, 1 << 16


class Machine:
    """The fake machine with a state of its own."""

    def __init__(self, ours: Path, state: Path) -> None:
        self.state = state
        self.environment = gpu_machine.environment(state)
        self.preload = {"LD_PRELOAD": str(ours.resolve() / "libnccl.so.2")}
        self.checks = state / "theseus" / "checks"
        self.said = ""

    def run(self, *command: str, **settings: str) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, **self.environment, **settings}
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=270)

    def start(self, body: str, settings: Mapping[str, str], place: Any = one_host, **arguments: Any) -> Ranks:
        return Ranks(f"nccl_job.{body}", 2, place, {**self.environment, **self.preload, **settings}, **arguments)

    def job(
        self,
        body: str = "training",
        settings: Mapping[str, str] | None = None,
        launcher: Sequence[str] = (),
        ranks: int = 2,
        **arguments: Any,
    ) -> dict[str, Any]:
        """Runs a job under LD_PRELOAD or a launcher. Returns rank 0's report, and keeps what all ranks said."""
        (self.state / "calls").write_text("")
        environment = {**self.environment, **({} if launcher else self.preload), **(settings or {})}
        with Ranks(f"nccl_job.{body}", ranks, one_host, environment, launcher, **arguments) as job:
            reports = job.wait_for("done")
            assert [each.wait_for_end() for each in job.all] == [0] * ranks
        self.said = "".join(line for each in job.all for line in each.errors)
        return reports[0]

    def touched(self) -> set[str]:
        """Which of context, timer, nvrtc, module and ipc the last job has used."""
        return set((self.state / "calls").read_text().split())

    def verdicts(self) -> list[Path]:
        return sorted(self.checks.glob("*-*"))

    def said_only(self, start: str, *words: str) -> bool:
        return self.said.count("\n") == 1 and self.said.startswith(start) and all(word in self.said for word in words)


@pytest.fixture
def machine(folder: Path, tmp_path: Path) -> Machine:
    return Machine(folder, tmp_path)


@pytest.fixture(scope="session")
def passed(folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Machine:
    """Its check has time to fill the cache of kernels, for which g++ may need longer than the usual limit."""
    machine = Machine(folder, tmp_path_factory.mktemp("passed"))
    done = machine.run(*THESEUS, "check", "--time-limit", "240")
    assert done.returncode == 0, done.stderr
    return machine


@pytest.fixture
def checked(machine: Machine, passed: Machine) -> Machine:
    shutil.copytree(passed.checks, machine.checks)
    return machine


# ---- Which library runs


@pytest.mark.slow
@pytest.mark.usefixtures("passed")
def test_the_first_job_checks_once_and_passes(machine: Machine) -> None:
    """Each rank is started by `theseus run`, all at once."""
    machine.job(launcher=[*THESEUS, "run", "--tune", "--"], settings={"THESEUS_AGENT": "off"})
    lines = sorted(machine.said.splitlines())
    assert len(lines) == 2 and lines[0].startswith(ON_BOTH) and "checking 2 x Fake H100" in lines[1], lines
    assert [_core.parse_verdict(each.read_bytes())["passed"] for each in machine.verdicts()] == [True, True]
    assert "whichever is faster" in " ".join(machine.run(*THESEUS, "info", **TUNE).stdout.split())


@pytest.mark.parametrize("blocking", [True, False])
def test_without_a_check_all_goes_to_the_real_nccl(machine: Machine, blocking: bool) -> None:
    assert machine.job(settings=TUNE, blocking=blocking)["on_nccl"] == 11
    assert machine.said_only(ON_NCCL, "has not run") and machine.touched() == {"context"}


@pytest.mark.parametrize(
    ("kernels", "limit", "words"), [("skip", "45", "wrong elements"), ("hang", "2", "not done after 2 s")]
)
@pytest.mark.slow
def test_a_check_that_fails_or_hangs(checked: Machine, kernels: str, limit: str, words: str) -> None:
    done = checked.run(*THESEUS, "check", "--time-limit", limit, FAKE_KERNELS=kernels)
    assert done.returncode == 1 and words in " ".join(done.stderr.split())
    settings = {"FAKE_KERNELS": kernels, "THESEUS_AGENT": "off"}
    assert checked.job(launcher=[*THESEUS, "run", "--tune", "--"], settings=settings)["on_nccl"] == 11
    assert checked.said_only(ON_NCCL, "failed", words) and checked.touched() == {"context"}


@pytest.mark.exhaustive
@pytest.mark.usefixtures("passed")
def test_a_check_of_one_gpu_does_not_cover_two(machine: Machine) -> None:
    assert machine.run(*THESEUS, "check", FAKE_GPUS="1").returncode == 0
    assert "checking" not in machine.run(*THESEUS, "run", "--tune", "true", FAKE_GPUS="1").stderr
    assert "checking" not in machine.run(*THESEUS, "run", "--tune", "--no-check", "true").stderr
    assert "checking" in machine.run(*THESEUS, "run", "--tune", "true").stderr


def test_a_job_runs_where_no_verdict_can_be_kept(machine: Machine) -> None:
    done = machine.run(*THESEUS, "run", "--tune", "true", THESEUS_CHECK_DIR="/dev/null/checks")
    assert done.returncode == 0 and "THESEUS_CHECK_DIR" in done.stderr


def test_a_pass_on_only_one_rank(checked: Machine) -> None:
    checked.verdicts()[1].unlink()
    checked.job(settings=TUNE)
    assert checked.said_only(ON_NCCL, "has not run for the GPU of rank 1") and checked.touched() == {"context"}


def test_a_verdict_holds_for_one_driver(checked: Machine) -> None:
    checked.job(settings=TUNE | {"FAKE_DRIVER": "12080"})
    assert checked.said_only(ON_NCCL, "has not run")


@pytest.mark.parametrize(("blocking", "cuda_first"), [(False, True), (True, False), (False, False)])
@pytest.mark.sample(2)
def test_after_a_pass(checked: Machine, blocking: bool, cuda_first: bool) -> None:
    """Also where the program first touches CUDA after it has made its communicator."""
    checked.job(settings=TUNE, blocking=blocking, cuda_first=cuda_first)
    assert checked.said_only(ON_BOTH)


def test_without_a_real_nccl_ours_runs_after_its_check(checked: Machine) -> None:
    assert checked.job(settings=NO_NCCL)["on_nccl"] == 0
    assert checked.said_only(ON_OURS, "finds no real NCCL")


def test_without_a_real_nccl_and_a_check_the_call_says_why_it_fails(machine: Machine) -> None:
    done = machine.run(sys.executable, "-c", A_SUM, **NO_NCCL)
    assert done.returncode == 1
    assert all(words in done.stderr.splitlines()[-1] for words in ("finds no real NCCL", "`theseus check` has not run"))
    assert not machine.touched() & {"nvrtc", "module"}


@pytest.mark.parametrize(
    ("settings", "start", "words"),
    [
        ({"FAKE_NCCL_FAIL": "ncclCommInitRank"}, ON_OURS, "ncclCommInitRank"),
        ({"THESEUS_NVRTC": "/nowhere"}, ON_NCCL, "THESEUS_NVRTC"),
    ],
    ids=["nccl", "nvrtc"],
)
def test_a_library_that_does_not_start_leaves_the_other(
    checked: Machine, settings: dict[str, str], start: str, words: str
) -> None:
    checked.job(settings=TUNE | settings)
    assert checked.said_only(start, words), checked.said


def fail_the_check(machine: Machine) -> None:
    for file in machine.verdicts():
        verdict = _core.parse_verdict(file.read_bytes())
        file.write_text(_core.format_verdict(**verdict | {"passed": False, "reason": "wrong elements"}))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (TUNE | {"FAKE_NCCL_FAIL": "ncclCommInitRank"}, "ncclCommInitRank"),
        ({"THESEUS_DETERMINISTIC": "1"}, "THESEUS_DEVICE=cuda"),
    ],
    ids=["no library", "deterministic"],
)
def test_kernels_that_failed_the_check_never_stand_in(checked: Machine, settings: dict[str, str], words: str) -> None:
    """The call fails with the way out, and host memory still works."""
    fail_the_check(checked)
    report = checked.job("first_error", settings)
    assert report["code"] != 0 and words in report["message"] and "theseus check" in report["message"]
    assert checked.touched() == {"context"}


def test_cuda_means_our_kernels(machine: Machine) -> None:
    assert machine.job("mixed_libraries", {"THESEUS_DEVICE": "cuda"})["on_nccl"] == 0 and machine.said == ""


@pytest.mark.sample(1)
@pytest.mark.parametrize("way", ["theseus run", "import"])
def test_an_unchanged_torch_job(checked: Machine, folder: Path, python: str, way: str) -> None:
    """Once on both libraries, and once unchecked."""
    find = "import importlib.util; print(importlib.util.find_spec('torch').submodule_search_locations[0])"
    torch = Path(checked.run(python, "-c", find).stdout.strip())
    runtime = build_runtime(torch, checked.state, folder.resolve() / "libtheseus.so.0")
    settings = {
        "LD_PRELOAD": f"{gpu_machine.LIBRARIES / 'libcuda.so.1'}:{runtime['LD_PRELOAD']}",
        "LD_LIBRARY_PATH": f"{checked.environment['LD_LIBRARY_PATH']}:{runtime['LD_LIBRARY_PATH']}",
        "THESEUS_AGENT": "off",
    }
    torchrun = ["torch.distributed.run", "--master-port", str(free_port()), "--nproc-per-node", "2"]
    job = Path(__file__).with_name("torch_job.py")
    if way == "import":
        shutil.rmtree(checked.checks)
        settings["PYTHONPATH"] = str(Path(_core.__file__).parents[1])
        # PyTorch cannot be imported with the fake NCCL, which is too old, so the launcher needs ours too.
        launcher = [python, "-c", f"import theseus_py, runpy; runpy.run_module({torchrun[0]!r}, run_name='__main__')"]
        command = [*launcher, *torchrun[1:], "--no-python", python, "-c", f"import theseus_py\n{job.read_text()}"]
    else:
        # PyTorch loads its own NCCL, and the calls go to the fake.
        settings["LD_LIBRARY_PATH"] = f"{gpu_machine.LIBRARIES}:{runtime['LD_LIBRARY_PATH']}"
        settings["THESEUS_NCCL"] = str(gpu_machine.FAKE_NCCL)
        command = [*THESEUS, "run", "--tune", "--", python, "-m", *torchrun, str(job)]
    done = checked.run(*command, **settings)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("theseus:") == 1 and (ON_NCCL if way == "import" else ON_BOTH) in done.stderr


# ---- Host memory


@pytest.mark.parametrize(("gpu", "touched"), [(None, set()), (0, {"context"})], ids=["no CUDA", "one GPU for all"])
def test_a_host_program_is_left_alone(checked: Machine, gpu: int | None, touched: set[str]) -> None:
    checked.job("host_only", gpu=gpu)
    assert (checked.said, checked.touched()) == ("", touched)


PYTHON = """
import numpy as np, os, theseus_py
from theseus_py import device, group, init_all

def all_reduce(ranks, arrays):
    with group():
        for rank, array in zip(ranks, arrays):
            rank.all_reduce(array)

ranks, shared = init_all(2), theseus_py.empty(4)
shared[:] = 1
all_reduce(ranks, [shared, np.ones(4, "float32")])
assert (shared == 2).all() and ranks[0].device is None
assert not os.path.exists(os.environ["FAKE_MACHINE"] + "/calls")
for ranks in (ranks, init_all(2, [0, 1])):
    arrays = [device.from_numpy(shared, gpu) for gpu in range(2)]
    all_reduce(ranks, arrays)
    assert list(arrays[1].numpy()) == [4] * 4, arrays[1].numpy()
    assert ranks[1].device == 1
    assert ranks[0].explain("AllReduce", 4).chosen == "nccl"
    all_reduce(ranks, [own := np.ones(4, "float32"), own.copy()])
    assert (own == 2).all()
    for rank in ranks:
        rank.destroy()
"""


def test_python_communicators_take_both_kinds_of_array(checked: Machine) -> None:
    done = checked.run(sys.executable, "-c", PYTHON)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("cuda_first", [True, False])
def test_calls_on_both_kinds_of_memory_take_turns_while_the_tuner_runs(checked: Machine, cuda_first: bool) -> None:
    checked.job("both_memories", {"THESEUS_TUNE": "1"}, cuda_first=cuda_first)
    assert checked.said_only(ON_BOTH), checked.said


def test_a_first_gpu_call_that_one_rank_makes_alone_says_what_to_do(machine: Machine) -> None:
    with machine.start("alone_on_the_gpu", {"THESEUS_INIT_TIMEOUT": "5"}, aborts=False) as ranks:
        report = ranks[0].wait_for("done")
        ranks[1].tell()
        ranks[1].wait_for("done")
    assert report["code"] != 0 and "all ranks must make its first call with GPU memory" in report["message"]


def test_an_abort_ends_the_wait_of_a_first_gpu_call(machine: Machine) -> None:
    with machine.start("alone_on_the_gpu", {"THESEUS_INIT_TIMEOUT": "3600"}, aborts=True) as ranks:
        assert ranks[0].wait_for("done")["code"] == IN_PROGRESS
        ranks[1].tell()
        ranks[1].wait_for("done")


def test_a_rank_that_dies_ends_the_wait_of_a_first_gpu_call(machine: Machine) -> None:
    with machine.start("dies_inside_nccl", {"THESEUS_INIT_TIMEOUT": "3600"}) as ranks:
        message = ranks[0].wait_for("done")["message"]
    assert message.startswith("rank 1 ") and "ended abruptly" in message


def test_a_non_blocking_communicator_without_a_gpu_library_still_takes_host_memory(machine: Machine) -> None:
    report = machine.job("first_error", {"FAKE_NCCL_FAIL": "ncclCommInitRank"}, blocking=False)
    assert "cannot work on GPU memory" in report["message"]


LATE_PLAN = """
import numpy as np, resccl, theseus_py
from concurrent.futures import ThreadPoolExecutor
from theseus_py import device

def run(rank):
    plan = rank.load_plan(resccl.compile(resccl.built_in("ring", "AllReduce", "1x2"), "1x2").to_bytes())
    on_host = np.ones(8, "float32")
    rank.all_reduce(on_host, plan=plan)
    on_gpu = device.from_numpy(on_host, rank.rank)
    rank.all_reduce(on_gpu, plan=plan)
    assert (on_gpu.numpy() == 4).all()
    rank.destroy()

list(ThreadPoolExecutor(2).map(run, theseus_py.init_all(2)))
"""


def test_a_plan_that_was_loaded_on_host_memory_runs_on_the_gpu_later(checked: Machine) -> None:
    done = checked.run(sys.executable, "-c", LATE_PLAN)
    assert done.returncode == 0, done.stderr


def test_importing_the_package_replaces_nccl(machine: Machine) -> None:
    program = "import ctypes; v = ctypes.c_int(); ctypes.CDLL('libnccl.so.2').ncclGetVersion(ctypes.byref(v)); print(v)"
    assert "22707" in machine.run(sys.executable, "-c", program).stdout
    assert "23207" in machine.run(sys.executable, "-c", f"import theseus_py; {program}").stdout


# ---- Both libraries in one communicator

# Reductions run on our kernels, and all else on the real NCCL.
MIXED = {"THESEUS_DETERMINISTIC": "1", "THESEUS_TUNE": "0"}


@pytest.mark.parametrize("slow", ["nccl", "ours"])
def test_both_libraries_keep_the_order_of_the_calls(checked: Machine, slow: str) -> None:
    (checked.state / "delay").write_text(f"0 {30 * (slow == 'nccl')}")
    report = checked.job("mixed_libraries", {**MIXED, "FAKE_KERNELS": str(30 * (slow == "ours"))})
    assert report["on_nccl"] == 8


@pytest.mark.parametrize("cuda_first", [True, False])
def test_one_thread_drives_both_libraries_on_both_gpus(checked: Machine, cuda_first: bool) -> None:
    assert checked.job("one_thread", MIXED, ranks=1, cuda_first=cuda_first)["on_nccl"] == 4


@pytest.mark.slow
@pytest.mark.parametrize("cuda_first", [True, False])
def test_one_thread_drives_both_gpus_on_the_real_nccl(machine: Machine, cuda_first: bool) -> None:
    assert machine.job("one_thread", ranks=1, cuda_first=cuda_first)["on_nccl"] == 8
    assert machine.touched() == {"context"}


def test_an_abort_ends_the_kernels_of_both(checked: Machine) -> None:
    with checked.start("abandoned", MIXED) as ranks:
        ranks[0].wait_for("done")
        ranks[1].tell()
        ranks[1].wait_for("done")


# ---- The tuner

# Milliseconds on the GPUs' scripted clock, which cost no real time. The tuner spends 1 % of the real time on rematches,
# so with such differences it can afford none before a test's timeout.
FAST, OURS, SLOW = 1_000, 5_000, 25_000
SCRIPTED = {"FAKE_SCRIPTED_CLOCK": "1", "FAKE_KERNELS": str(OURS)}


def nccl_takes(machine: Machine, milliseconds: int) -> None:
    (machine.state / "delay").write_text(f"0 {milliseconds}")


def on_nccl(ranks: Ranks, count: int, times: int = 10) -> int:
    ranks.tell(count=count, times=times)
    first, *others = ranks.wait_for("done")
    assert others == [first] * len(others)
    return int(first["on_nccl"])


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_LIMIT
    while not condition():
        assert time.monotonic() < deadline


def settle(ranks: Ranks, count: int, file: Path) -> None:
    until(lambda: on_nccl(ranks, count) >= 0 and file.exists() and f" {4 * count} " in file.read_text())


def tuned(machine: Machine) -> dict[str, str]:
    """The file tells when the tuner has settled, and one algorithm makes that soon."""
    return {**SCRIPTED, **TUNE, "THESEUS_TUNE_FILE": str(machine.state / "tuning"), "NCCL_ALGO": "Ring"}


@pytest.mark.slow
def test_the_tuner_keeps_the_faster_library_for_each_size(checked: Machine) -> None:
    file = checked.state / "tuning"
    (checked.state / "delay").write_text(f"0 {FAST}\n{4 * LARGE} {SLOW}")
    with checked.start("repeating", tuned(checked)) as ranks:
        for count in (LARGE, SMALL):
            settle(ranks, count, file)
        assert (on_nccl(ranks, SMALL), on_nccl(ranks, LARGE)) == (10, 0)
    with checked.start("repeating", tuned(checked)) as ranks:  # the next job reads the file
        until(lambda: on_nccl(ranks, LARGE, 1) == 0)  # once both ranks have prepared it
        assert (on_nccl(ranks, SMALL), on_nccl(ranks, LARGE)) == (10, 0)  # so neither size has trials


@pytest.mark.slow
def test_a_trial_that_one_rank_has_no_memory_for_is_left_out(checked: Machine) -> None:
    nccl_takes(checked, SLOW)
    with checked.start("repeating", tuned(checked)) as ranks:
        on_nccl(ranks, LARGE, 1)
        (checked.state / "full1").touch()
        file = checked.state / "tuning"
        until(lambda: on_nccl(ranks, LARGE) < 10 or (file.exists() and " nccl " in file.read_text()))
        assert " nccl " in file.read_text() and on_nccl(ranks, LARGE) == 10
        assert "".join(ranks.all[1].errors).count("rank 1 cannot prepare the plan") == 1


def with_two_nics(rank: int) -> dict[str, str]:
    return {"THESEUS_HOST": f"host{rank}", "THESEUS_NICS": f"127.0.{rank + 1}.1,127.0.{rank + 1}.2"}


@pytest.fixture
def two_hosts_on_nccl(checked: Machine) -> Iterator[tuple[Ranks, Log]]:
    """A job on two hosts with two NICs each, whose tuner has found the real NCCL to be faster."""
    log = Log(checked.state)
    nccl_takes(checked, FAST)
    with checked.start("repeating", {**tuned(checked), "THESEUS_JOB_LOG": str(log.path)}, with_two_nics) as ranks:
        settle(ranks, LARGE, checked.state / "tuning")
        assert on_nccl(ranks, LARGE) == 10
        yield ranks, log


def publish_ring(log: Log, count: int) -> None:
    log.append(kind="schedule", name="mine", collective="AllReduce", algorithm="ring", usable=f"count == {count}")


def start_kernels(ranks: Ranks, log: Log) -> None:
    """Without the tuner, by a schedule for other calls."""
    publish_ring(log, SMALL)
    until(lambda: on_nccl(ranks, SMALL) == 0)


def publish_healing(log: Log) -> None:
    """What the agents would publish."""
    plan = "healed:hosts=2;rails=2;chunks=8;shares=4,4;quotas=1,7,1,7"
    log.append(kind="attribute", name="healing")
    log.append(
        kind="schedule", name="heal.1.AllReduce.0", collective="AllReduce", algorithm=plan, usable="healing == 1"
    )
    log.append(kind="update", name="healing", elements=[(0, 1)])


def test_under_a_slow_nic_it_moves_to_our_schedules_and_back(checked: Machine) -> None:
    log = Log(checked.state)
    settings = {**SCRIPTED, "THESEUS_TUNE": "0", "THESEUS_JOB_LOG": str(log.path)}
    nccl_takes(checked, SLOW)
    with checked.start("repeating", settings, with_two_nics) as ranks:
        start_kernels(ranks, log)
        assert on_nccl(ranks, LARGE) == 10
        publish_healing(log)
        until(lambda: on_nccl(ranks, LARGE) == 0)
        assert on_nccl(ranks, LARGE, 30) == 0
        log.append(kind="update", name="healing", elements=[(0, 0)])
        nccl_takes(checked, FAST)
        until(lambda: on_nccl(ranks, LARGE, 1) == 1)
        assert on_nccl(ranks, LARGE, 100) == 100


@pytest.mark.slow
def test_a_healing_schedule_that_is_slower_than_the_real_nccl_is_only_tried(checked: Machine) -> None:
    log = Log(checked.state)
    nccl_takes(checked, FAST)
    settings = {**SCRIPTED, "THESEUS_TUNE": "0", "THESEUS_JOB_LOG": str(log.path)}
    with checked.start("repeating", settings, with_two_nics) as ranks:
        start_kernels(ranks, log)
        publish_healing(log)
        until(lambda: on_nccl(ranks, LARGE) < 10)
        until(lambda: on_nccl(ranks, LARGE, 1) == 1)  # its one trial is over
        assert on_nccl(ranks, LARGE, 100) == 100


@pytest.mark.slow
def test_it_notices_when_the_real_nccl_slows_down(two_hosts_on_nccl: tuple[Ranks, Log], checked: Machine) -> None:
    """No agent can see a slow NIC that only NCCL uses."""
    ranks, _ = two_hosts_on_nccl
    nccl_takes(checked, SLOW)
    until(lambda: on_nccl(ranks, LARGE) == 0)


@pytest.mark.realtime
def test_the_agents_find_a_slow_nic_that_the_real_nccl_was_using(checked: Machine) -> None:
    """The real NCCL slows down too, but stays faster than any of our plans that uses the slow NIC fully."""
    job, count, rate = Job(checked.state), 4 * LARGE, 25_000_000
    settings = {**job.environment, **checked.environment, **checked.preload, **tuned(checked)}
    del settings["FAKE_SCRIPTED_CLOCK"]  # the time of our plans must follow the NICs' rates
    settings |= {"THESEUS_HEALING": "gain", "THESEUS_NIC_RATE": str(rate), "FAKE_KERNELS": "150"}

    def place(rank: int) -> dict[str, str]:
        return {"THESEUS_HOST": f"{job.name}-{rank}", "THESEUS_NICS": f"127.0.{rank + 1}.1,127.0.{rank + 1}.2"}

    try:
        with Ranks("nccl_job.repeating", 3, place, settings) as ranks:
            on_nccl(ranks, count, 1)
            job.wait_for_log()  # first, because agents that start would slow the tuner's trials down
            settle(ranks, count, checked.state / "tuning")
            assert on_nccl(ranks, count) == 10
            _core.set_nic_rate(f"{job.name}-1", 1, rate // 10)
            (checked.state / "delay").write_text("0 380")  # healed: 200 ms; with the slow NIC: 430
            until(lambda: on_nccl(ranks, count, 30) == 0)
            assert "heal." in str(job.agents()[0].status())
            _core.set_nic_rate(f"{job.name}-1", 1, rate)
            (checked.state / "delay").unlink()
            until(lambda: on_nccl(ranks, count, 30) == 30)
    finally:
        kill_agents(job.name)


# ---- The verdict's file


def test_the_format_of_a_verdict() -> None:
    verdict = _core.parse_verdict(FIXTURE.read_bytes())
    assert (verdict["passed"], len(verdict["gpus"])) == (False, 2) and verdict["reason"].endswith("after 45 s")
    assert _core.format_verdict(**verdict) == FIXTURE.read_text()
    assert _core.parse_verdict(FIXTURE.read_bytes().replace(b"\n", b"\r\n")) == verdict
    injected = _core.format_verdict(**{**verdict, "reason": "x\nverdict pass"})
    assert not _core.parse_verdict(injected.encode())["passed"]


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("check 1", "check 2", "line 1"),
        ("fail", "passed", "line 5"),
        ("fail", "pass", "line 5"),
        ("build ", "", "line 3"),
    ],
)
def test_a_faulty_verdict_is_refused(old: str, new: str, words: str) -> None:
    with pytest.raises(InvalidArgument, match=words):
        _core.parse_verdict(FIXTURE.read_text().replace(old, new).encode())


def test_a_faulty_verdict_is_no_pass(checked: Machine) -> None:
    file = checked.verdicts()[0]
    file.write_bytes(file.read_bytes()[:-3])
    checked.job(settings=TUNE)
    assert f"{file}: line 5" in checked.said and ON_NCCL in checked.said
