"""One library kept alive as a group of rank processes that run measured batches on command."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType

from theseus_common.supervisor import Supervisor

COLLECTIVES = ("allreduce", "allgather", "reduce_scatter", "broadcast", "alltoall")


class LoopError(RuntimeError):
    """A library could not be started, stopped answering, or gave a wrong result."""


@dataclass(frozen=True)
class Timing:
    """Seconds per call, the share of them in which others had a rank's processor, and its CPU seconds per call.

    Each is the worst rank's.
    """

    seconds: float
    kept_waiting: float = 0.0
    cpu_seconds: float = 0.0


@dataclass(frozen=True)
class Launch:
    """How to start all ranks of one library: a launcher's command, and environment variables on top of ours.

    `LoopServer` appends the rendezvous folder and the largest size to the command.
    """

    command: Sequence[str]
    environment: Mapping[str, str]


class LoopServer:
    """Runs batches on one library. Between batches its ranks sleep in read(2), so it costs nothing.

    Use it as a context manager. `largest` is the largest size in bytes that will be asked for. With `ahead` the ranks
    go before all other work of the machine, which needs root.
    """

    def __init__(self, name: str, launch: Launch, ranks: int, largest: int, ahead: bool = False) -> None:
        self.name = name
        self._ahead = {"THESEUS_BENCH_AHEAD": "1"} if ahead else {}
        self._launch = launch
        self._ranks = ranks
        self._largest = largest
        self._supervisor = Supervisor()
        self._commands: list[int] = []
        self._answers: deque[str] = deque()
        self.folder = Path()

    def __enter__(self) -> LoopServer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def start(self, timeout: float = 30.0) -> None:
        """Start the ranks and wait until they are ready. Raises LoopError with the library's own words if not."""
        self.folder = Path(tempfile.mkdtemp(prefix="theseus-bench-"))
        for rank in range(self._ranks):
            self._commands.append(self._fifo(f"command.{rank}"))
        self._supervisor.watch(self._fifo("result"), self._answers.append)
        ours = {"THESEUS_BENCH_ID": str(self.folder / "id"), **self._ahead}
        self._supervisor.start(
            [*self._launch.command, str(self.folder), str(self._largest)],
            capture=["stdout", "stderr"],
            env={**os.environ, **ours, **self._launch.environment},
            start_new_session=True,
        )
        answer = self._answer(timeout)
        if not answer.startswith("ready"):
            raise LoopError(f"{self.name}: {answer}")
        if int(answer.split()[1]) != self._ranks:
            raise LoopError(f"{self.name}: started {answer.split()[1]} ranks in place of {self._ranks}")

    def batch(self, collective: str, size: int, iterations: int, timeout: float = 60.0) -> Timing:
        """Time `iterations` calls of `collective` on `size` bytes in a row."""
        return self._command(f"{collective} {size} {iterations} time", timeout)

    def check(self, collective: str, size: int, timeout: float = 60.0) -> None:
        """Run the collective once on known data. Raises LoopError if any rank holds a wrong element afterwards."""
        self._command(f"{collective} {size} 1 check", timeout)

    def stop(self) -> None:
        """End the ranks, and remove every trace of them. Safe to call twice."""
        for descriptor in self._commands:
            os.write(descriptor, b"quit\n")
        self._supervisor.close(wait=5)
        for descriptor in self._commands:
            os.close(descriptor)
        self._commands, self._supervisor = [], Supervisor()
        self._answers.clear()
        if self.folder != Path():
            shutil.rmtree(self.folder, ignore_errors=True)
        self.folder = Path()

    def _fifo(self, name: str) -> int:
        path = self.folder / name
        os.mkfifo(path)
        # Open for reading and writing: neither end then blocks on the other, and ranks see the end of the FIFO only
        # when this process is gone.
        return os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def _command(self, line: str, timeout: float) -> Timing:
        for descriptor in self._commands:
            os.write(descriptor, f"{line}\n".encode())
        answer = self._answer(timeout)
        if not answer.startswith("ok "):
            raise LoopError(f"{self.name}: {answer}")
        return Timing(*map(float, answer.split()[1:]))

    def _answer(self, timeout: float) -> str:
        # A long poll interval keeps this process off the processors while the ranks are being timed.
        in_time = self._supervisor.wait_until(lambda: self._answers or not self._supervisor.running(), timeout, poll=1)
        if self._answers:
            return self._answers.popleft()
        lines = [line.strip() for child in self._supervisor.children for line in child.last_lines if line.strip()]
        problem = "a rank exited" if in_time else f"no answer in {timeout:.0f} s"
        raise LoopError(f"{self.name}: {problem}. {' | '.join(lines[-12:])}")
