"""PyTorch's own backends nccl and nccl2, unchanged, over our libnccl.so.2, on a machine without a GPU.

Needs a PyTorch that was built with CUDA, in an environment without NVIDIA's libraries: `make test-cuda` makes one and
names it in THESEUS_TEST_TORCH_CUDA_PYTHON. From PyTorch 2.15 on, the name "nccl" also stands for nccl2, so only
`make old-test-first-nccl` runs the first backend.

CUDA is that of tests/gpu_machine. On `host` the tensors lie in host memory, and a call of ours returns when it is done.
On `cuda` it returns before our kernels have run, and failures reach PyTorch by ncclCommGetAsyncError.
real_nccl/test_torch.py adds NVIDIA's NCCL.
"""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

import theseus_py
from benchmarks.rigs import cuda_torch, machine
from benchmarks.rigs.stubs import build

SCRIPT = Path(__file__).with_name("process_group_nccl.py")
SETTING = "THESEUS_TEST_TORCH_CUDA_PYTHON"
# Not for that Python: settings, and PYTHONPATH or what would keep it from compiling PyTorch's modules once for all.
DROPPED = ("THESEUS_", "NCCL_", "TORCH_", "PYTHON")
# Importing PyTorch takes seconds, on a busy machine many.
WAIT_LIMIT = 200.0

# CI's stage nccl runs one case of most tests on our kernels. In its PyTorch, nccl and nccl2 are the same backend.
pytestmark = [pytest.mark.timeout(280), pytest.mark.sample(1)]


@pytest.fixture(scope="session")
def python() -> str:
    """The Python that has a PyTorch with CUDA, or skip."""
    found = os.environ.get(SETTING)
    if not found:
        pytest.skip(f"no CUDA build of PyTorch: run make test-cuda, or set {SETTING}")
    if shutil.which(found) is None:
        pytest.fail(f"{SETTING}={found} is no program")
    return found


@pytest.fixture(scope="session", params=[pytest.param("host", marks=pytest.mark.exhaustive), "cuda"])
def device(request: pytest.FixtureRequest) -> str:
    """THESEUS_DEVICE."""
    return str(request.param)


@pytest.fixture(params=["nccl", "nccl2"])
def backend(request: pytest.FixtureRequest) -> str:
    """The name by which the ranks ask for PyTorch's backend."""
    return str(request.param)


@functools.cache
def is_nccl2(backend: str) -> bool:
    """Whether this name stands for PyTorch's second backend."""
    ask = "import importlib.metadata; print(importlib.metadata.version('torch'))"
    release = subprocess.check_output([os.environ[SETTING], "-I", "-c", ask], text=True)
    return backend == "nccl2" or tuple(map(int, release.split(".")[:2])) >= (2, 15)


def only_on(device: str) -> pytest.MarkDecorator:
    marks = [pytest.mark.exhaustive] if device == "host" else []
    return pytest.mark.parametrize("device", [pytest.param(device, marks=marks)], indirect=True)


@pytest.fixture(scope="session")
def stubs(python: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The folder with what stands in for NVIDIA's other libraries."""
    if any(shutil.which(tool) is None for tool in ("cc", "nm", "readelf")):
        pytest.skip("cannot build the stubs of NVIDIA's libraries: install gcc and binutils")
    find = "import importlib.util; print(importlib.util.find_spec('torch').submodule_search_locations[0])"
    torch = Path(subprocess.run([python, "-c", find], capture_output=True, text=True, check=True).stdout.strip())
    if not (torch / "lib" / "libtorch_cuda.so").exists():
        pytest.skip(f"the PyTorch in {torch} is built without CUDA: run make test-cuda")
    return build(torch, tmp_path_factory.mktemp("stubs"))["LD_LIBRARY_PATH"]


def environment_for(backend: str, stubs: str, of_machine: dict[str, str]) -> dict[str, str]:
    """All that a rank gets."""
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith(DROPPED)},
        **of_machine,
        "LD_LIBRARY_PATH": f"{of_machine['LD_LIBRARY_PATH']}:{stubs}",
        "BACKEND": backend,
        "IS_NCCL2": str(int(is_nccl2(backend))),
        "OMP_NUM_THREADS": "1",
        "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100",  # else the watchdog waits a minute before it aborts
        "TORCH_NCCL_SHOW_EAGER_INIT_P2P_SERIALIZATION_WARNING": "false",
    }


class Job:
    """The ranks of one case. A rank that reads its standard input stays until the others have ended."""

    def __init__(self, python: str, environments: Sequence[dict[str, str]], store: Path, case: Sequence[str]) -> None:
        """Start one in each environment."""
        ranks = len(environments)
        self.logs = [store.with_name(f"rank{rank}.txt") for rank in range(ranks)]
        self.ranks = [
            subprocess.Popen(
                [python, str(SCRIPT), case[0], str(rank), str(ranks), str(store), *case[1:]],
                env=environments[rank],
                stdin=subprocess.PIPE,
                stdout=log.open("w"),
                stderr=subprocess.STDOUT,
            )
            for rank, log in enumerate(self.logs)
        ]

    def results(self, stays: int | None) -> list[int]:
        """Return how each ended; kills what is left after a while, or after another one's failure."""
        deadline = time.monotonic() + WAIT_LIMIT
        try:
            waiting = [rank for rank in range(len(self.ranks)) if rank != stays]
            while waiting and time.monotonic() < deadline:
                time.sleep(0.05)
                waiting = [rank for rank in waiting if self.ranks[rank].poll() is None]
                if any(self.ranks[rank].poll() == 1 for rank in range(len(self.ranks))):
                    deadline = min(deadline, time.monotonic() + 10)
            for process in self.ranks:
                assert process.stdin is not None
                process.stdin.close()
            while stays is not None and self.ranks[stays].poll() is None and time.monotonic() < deadline + 10:
                time.sleep(0.05)
        finally:
            for process in self.ranks:
                process.kill()
        return [process.wait() for process in self.ranks]

    def said(self) -> str:
        """What all ranks wrote."""
        return "\n".join(f"== rank {rank}\n{log.read_text()[-3000:]}" for rank, log in enumerate(self.logs))


class Runner:
    """Runs cases of process_group_nccl.py."""

    def __init__(self, python: str, environment: dict[str, str], folder: Path) -> None:
        """Remember with what."""
        self.python, self.environment, self.folder = python, environment, folder

    def __call__(
        self, ranks: int, *case: str, stays: int | None = None, killed: int | None = None, hosts: int = 1, **more: str
    ) -> None:
        """Run a case; fail the test where a rank does not end well. `killed`: the rank that kills itself."""
        if stays is not None and is_nccl2(self.environment["BACKEND"]):
            # Its watchdog would end the rank that stays, as soon as the others are gone.
            more.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "2")
        environments = [{**self.environment, **more} for _ in range(ranks)]
        if case[0] in ("training", "hermod"):
            environments = [cuda_torch.with_operators(each) for each in environments]
        if hosts > 1:
            for rank, each in enumerate(environments):
                each["NCCL_HOSTID"] = each["THESEUS_HOST"] = f"host{rank * hosts // ranks}"
        job = Job(self.python, environments, self.folder / "store", case)
        expected = [-9 if rank == killed else 0 for rank in range(ranks)]
        assert job.results(stays) == expected, job.said()


@pytest.fixture
def run(python: str, stubs: str, folder: Path, device: str, backend: str, tmp_path: Path) -> Runner:
    of_machine = {**machine.with_runtime(tmp_path), "THESEUS_DEVICE": device}
    of_machine["LD_PRELOAD"] += f":{(folder / 'libnccl.so.2').resolve()}"
    if device == "host":
        of_machine["FAKE_HOST_MEMORY"] = "1"
    return Runner(python, environment_for(backend, stubs, of_machine), tmp_path)


@pytest.fixture
def raises(python: str, device: str, backend: str) -> dict[str, str]:
    """Settings under which PyTorch raises a failure in the caller's thread, also one that comes after the call."""
    # A blocking wait also turns off nccl2's watchdog, which would end the process at any error.
    return {} if device == "host" and not is_nccl2(backend) else {"TORCH_NCCL_BLOCKING_WAIT": "1"}


@pytest.fixture
def interruptible(python: str, backend: str) -> dict[str, str]:
    """Settings under which another thread can abort a call that waits. nccl2 holds one lock around every NCCL call."""
    return {"TORCH_NCCL_USE_COMM_NONBLOCKING": "1"} if is_nccl2(backend) else {}


@pytest.mark.parametrize("mode", ["lazy", "eager"])
@pytest.mark.parametrize("ranks", [2, pytest.param(4, marks=pytest.mark.exhaustive)])
def test_every_collective(run: Runner, ranks: int, mode: str) -> None:
    """All that c10d has, with every type and operator of its own, gives what the CPU says, without a CUDA kernel."""
    run(ranks, "collectives", mode)


def test_non_blocking_communicators(run: Runner) -> None:
    """The same where PyTorch asks for communicators whose calls return at once, and polls."""
    run(2, "collectives", "polled", TORCH_NCCL_USE_COMM_NONBLOCKING="1")


@pytest.mark.parametrize("ranks", [2, pytest.param(4, marks=pytest.mark.exhaustive)])
def test_training(run: Runner, device: str, ranks: int) -> None:
    """DistributedDataParallel trains as one process with all the data does."""
    # Calls on host memory follow no stream.
    run(ranks, "training", CUDA_LAUNCH_BLOCKING="1" if device == "host" else "0")


@pytest.mark.parametrize("ranks", [2, 3])
def test_batches_between_collectives(run: Runner, ranks: int) -> None:
    """batch_isend_irecv in an eager group (device_id) and in a part of it."""
    run(ranks, "ring")


@pytest.mark.parametrize("what", ["collective", "batch"])
def test_a_rank_never_comes(run: Runner, raises: dict[str, str], what: str) -> None:
    """With THESEUS_TIMEOUT a call gives up, and PyTorch raises what we say."""
    run(2, "never_comes", what, stays=1, THESEUS_TIMEOUT="2", **raises)


@only_on("host")
@pytest.mark.parametrize("what", ["collective", "batch"])
def test_abort_frees_a_waiting_call(run: Runner, interruptible: dict[str, str], what: str) -> None:
    """PyTorch's abort, from another thread."""
    run(2, "abort", what, stays=1, **interruptible)


@only_on("host")
def test_the_watchdog_ends_a_wait(run: Runner) -> None:
    """PyTorch's watchdog takes a kernel that does not end for a timeout, and aborts our communicator."""
    run(2, "watchdog_wait", stays=1, TORCH_NCCL_BLOCKING_WAIT="1")


@only_on("host")
def test_the_watchdog_frees_a_waiting_call(run: Runner, interruptible: dict[str, str]) -> None:
    """The same, while the caller's thread waits inside a call of ours. 2: PyTorch aborts, and lets the process live."""
    run(2, "watchdog_frees_a_waiting_call", stays=1, TORCH_NCCL_ASYNC_ERROR_HANDLING="2", **interruptible)


@only_on("cuda")
@pytest.mark.sample(2)
@pytest.mark.parametrize("who", ["caller", "watchdog"])
def test_abort_ends_a_kernel(run: Runner, who: str) -> None:
    """A kernel that waits for a rank that does not come leaves. 2: PyTorch aborts, and lets the process live."""
    run(2, "kernel_is_aborted", who, stays=1, TORCH_NCCL_ASYNC_ERROR_HANDLING="2")


@only_on("cuda")
def test_an_import_is_enough(run: Runner, tmp_path: Path) -> None:
    """`import theseus_py` before torch, and nothing of ours preloaded."""
    (tmp_path / "sitecustomize.py").write_text("import theseus_py")
    path = os.pathsep.join([str(tmp_path), str(Path(theseus_py.__path__[0]).parent)])
    fakes = run.environment["LD_PRELOAD"].rpartition(":")[0]
    run(2, "ring", LD_PRELOAD=fakes, PYTHONPATH=path, THESEUS_AGENT="off")


@only_on("cuda")
def test_hermod_tags_groups_and_models(run: Runner) -> None:
    """hermod.bind and hermod.torch.watch set the priority of what the GPUs send to other hosts."""
    run(2, "hermod", THESEUS_SHM="0", PYTHONPATH=str(Path(theseus_py.__path__[0]).parent))


def test_a_rank_is_killed(run: Runner, raises: dict[str, str]) -> None:
    """The survivors are told which."""
    run(3, "killed", killed=2, **raises)


@pytest.mark.parametrize(
    ("device", "other", "words"),
    [
        pytest.param("host", "1001", ["1000", "1001"], marks=pytest.mark.exhaustive),
        ("cuda", "1001", ["1000", "1001"]),  # found by a kernel
        ("cuda", "77777", ["1000", "77777"]),
    ],
    indirect=["device"],
)
def test_different_calls(run: Runner, raises: dict[str, str], other: str, words: list[str]) -> None:
    """An error that says what differs, not a hang."""
    run(2, "mismatch", other, *words, **raises)


def test_shrink(run: Runner) -> None:
    """PyTorch's shrink_group makes a working group of the others."""
    run(3, "shrink", stays=2)
