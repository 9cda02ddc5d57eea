"""An unchanged job under torchrun that trains until its testbed ends, beside other such jobs on the same hosts."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.rigs import cuda_torch, real_nccl, training
from benchmarks.rigs.cluster import THESEUS
from benchmarks.rigs.machine import ROOT
from theseus_py.testbed import Testbed, missing
from theseus_py.testbed.bed import HostProcess

BACKENDS = ("host", "nccl")  # host memory, or NVIDIA's NCCL on emulated GPUs
DEFAULT_QUEUES = 8  # CUDA's hardware queues for the streams of a GPU
_PATIENCE = 600.0


class End(NamedTuple):
    """When a step ended on the monotonic clock, how long its checkpoint took, and its loss."""

    time: float
    saving: float
    loss: float


class Launch(NamedTuple):
    """`options` are those of `theseus run`; with None, the job runs without Theseus. `protocol`: NCCL_PROTO."""

    hosts: Sequence[int]
    backend: str = "host"
    options: Sequence[str] | None = ()
    port: int = 29500
    queues: int = DEFAULT_QUEUES
    protocol: str | None = None


def lacking(backend: str) -> str | None:
    """Returns why such jobs cannot run here, or None."""
    return training.lacking() if backend == "nccl" else next(iter(missing()), None)


def start_logged(
    bed: Testbed, host: int, command: Sequence[str], environment: dict[str, str], log: Path
) -> HostProcess:
    """Starts a process on a host, with its output in a file."""
    with log.open("w") as output:
        return bed.start(host, command, environment=environment, stdout=output.fileno(), stderr=output.fileno())


class EndlessJob:
    """One rank on each host. `program`: a module in programs/, and its arguments after device and folder."""

    def __init__(self, bed: Testbed, folder: Path, launch: Launch, program: Sequence[object]) -> None:
        self.folder, self._hosts = folder, launch.hosts
        folder.mkdir()
        (folder / "ends").touch()
        # Only the programs: the checkout itself would also give the ranks Theseus's Python package.
        (folder / "benchmarks").symlink_to(ROOT / "benchmarks")
        master, on_gpus = bed.shape.management_address(launch.hosts[0]), launch.backend == "nccl"
        self.name = f"{master}:{launch.port}"
        command: list[object] = ["env", "-C", folder]
        if launch.options is not None:
            command += [*THESEUS, "run", *([] if on_gpus else ["--replace-gloo"]), *launch.options, "--"]
        command += [(cuda_torch.PYTHON if on_gpus else Path(sys.executable)).with_name("torchrun")]
        command += [f"--nnodes={len(launch.hosts)}", f"--master-addr={master}", f"--master-port={launch.port}"]
        script = ["-m", f"benchmarks.rigs.programs.{program[0]}", "cuda" if on_gpus else "cpu", folder, *program[1:]]
        self._launchers, self._environments = [], []
        for node, host in enumerate(launch.hosts):
            state, words = folder / f"host{host}", [*command, f"--node-rank={node}", *script]
            environment = _environment(bed, host, state, launch)
            self._environments.append(environment)
            self._launchers.append(start_logged(bed, host, list(map(str, words)), environment, state / "log"))

    def output(self) -> str:
        """Returns what the first host has printed."""
        return (self.folder / f"host{self._hosts[0]}" / "log").read_text()

    def command(self, bed: Testbed, *words: str) -> str:
        """Returns what a command of Theseus prints on the first host."""
        host, log = self._hosts[0], self.folder / "command"
        start_logged(bed, host, [*THESEUS, *words], self._environments[0], log).wait(_PATIENCE)
        return log.read_text()

    def ends(self) -> list[End]:
        """Returns those of all steps so far. Raises RuntimeError if the job has ended."""
        if any(each.poll() is not None for each in self._launchers):
            raise RuntimeError(f"a job has ended: see {self.folder}")
        return [End(*map(float, line.split())) for line in (self.folder / "ends").read_text().split("\n")[:-1]]

    def await_steps(self, count: int) -> None:
        """Waits for so many further steps. Raises RuntimeError."""
        self.await_step(len(self.ends()) + count)

    def await_step(self, number: int) -> None:
        """Waits for the end of a step, counted from 1. Raises RuntimeError."""
        done, deadline = 0, time.monotonic() + _PATIENCE
        while (now := len(self.ends())) < number:
            if now > done:
                done, deadline = now, time.monotonic() + _PATIENCE
            if time.monotonic() > deadline:
                raise RuntimeError(f"a job makes no steps: see {self.folder}")
            time.sleep(0.1)

    def hold(self, after: int = 1) -> int:
        """Lets all ranks pause after so many further steps, and returns the number of the last."""
        last = len(self.ends()) + after
        (self.folder / "hold.new").write_text(str(last))
        (self.folder / "hold.new").rename(self.folder / "hold")
        return last

    def timed(self, steps: int) -> float:
        """Returns the mean seconds of so many steps, after one that is not counted. The job is then held."""
        self.await_step(self.hold(after=steps + 1))
        ends = self.ends()
        seconds = (ends[-1].time - ends[-1 - steps].time) / steps
        time.sleep(seconds / 2)  # a pipeline's first stage ends last
        return seconds

    def release(self) -> None:
        """Undoes `hold`."""
        (self.folder / "hold").unlink(missing_ok=True)

    def stop(self) -> None:
        """Ends the job, as a scheduler would."""
        for each in self._launchers:
            each.send_signal(signal.SIGTERM)
        for each in self._launchers:
            each.wait(_PATIENCE)


def _environment(bed: Testbed, host: int, state: Path, launch: Launch) -> dict[str, str]:
    """Only what tells the virtual hosts apart, and keeps data off their management network."""
    state.mkdir(0o700)
    nics = bed.shape.interfaces()
    if launch.backend == "nccl":
        chosen = {"CUDA_DEVICE_MAX_CONNECTIONS": str(launch.queues)}
        if launch.protocol:
            chosen["NCCL_PROTO"] = launch.protocol
        return training.environment_of(real_nccl.release(), state, host, nics) | chosen
    own = {"THESEUS_RECORD_DIR": str(state / "records"), "THESEUS_STATE_DIR": str(state)}
    return training.inherited() | own | {"GLOO_SOCKET_IFNAME": ",".join(nics)}
