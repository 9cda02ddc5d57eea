"""The process supervisor: starts child processes, reads their output by line, finds the first failure, stops them.

It is not in theseus_py, because importing that package changes the environment that children inherit.
"""

from __future__ import annotations

import contextlib
import ctypes
import math
import os
import selectors
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

__all__ = ["Child", "RankFailed", "Supervisor", "exit_with_parent", "python_command"]

OnLine = Callable[[str], object]
# After one rank fails, the others usually fail a little later. Their messages are collected for this long.
_GRACE_SECONDS = 1.0
_POLL_SECONDS = 0.05
_REAP_SECONDS = 10.0  # even SIGKILL does not end a process that hangs in the kernel
_KEPT_LINES = 20
_MAX_READS = 64  # per stream and pump(), so that a child that floods its pipe cannot defeat a timeout
_PR_SET_PDEATHSIG = 1  # linux/prctl.h


class RankFailed(RuntimeError):
    """A rank exited with an error. `rank` is the first that did, `reason` one sentence, `output` its last lines."""

    def __init__(self, rank: int, reason: str, output: Sequence[str] = ()) -> None:
        super().__init__(f"rank {rank} failed: {reason}")
        self.rank = rank
        self.reason = reason
        self.output = list(output)


class Process(Protocol):
    """The part of subprocess.Popen that the supervisor needs."""

    pid: int

    def poll(self) -> int | None: ...

    def wait(self) -> int: ...

    def send_signal(self, number: int, /) -> None: ...


@dataclass
class Child:
    """A supervised process. `number` counts from 0 in order of start; `session`: signals go to its process group."""

    number: int
    process: Process
    last_lines: deque[str]
    session: bool = False

    def signal(self, number: int) -> None:
        """Sends a signal, unless the process has exited."""
        if self.process.poll() is not None:
            return
        if self.session:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, number)
        else:
            self.process.send_signal(number)

    def exit_reason(self) -> str:
        """Returns the signal that killed the process, or its exit code and last line of output."""
        code = self.process.poll() or 0
        if code < 0:
            with contextlib.suppress(ValueError):
                return f"killed by signal {-code} ({signal.Signals(-code).name})"
            return f"killed by signal {-code}"
        lines = [line.strip() for line in self.last_lines if line.strip()]
        return f"exit code {code}" + (f", last output: {lines[-1]}" if lines else "")


@dataclass
class _Stream:
    on_line: OnLine
    on_end: Callable[[], object] | None
    partial: bytearray = field(default_factory=bytearray)


class Supervisor:
    """Owns child processes and the streams that they write to. Callbacks run inside `pump` and `wait_until`."""

    def __init__(self) -> None:
        self.children: list[Child] = []
        self._selector = selectors.PollSelector()

    def start(
        self, command: Sequence[str], *, capture: Sequence[str] = (), on_line: OnLine | None = None, **options: Any
    ) -> Child:
        """Starts a command, with `options` as for subprocess.Popen. Raises OSError.

        `capture` names the streams ("stdout", "stderr") whose lines go to `on_line` and to the child's `last_lines`.
        """
        options.setdefault("stdin", subprocess.DEVNULL)
        child = self.add(lambda pipe: subprocess.Popen(command, **{**options, **dict.fromkeys(capture, pipe)}), on_line)
        child.session = bool(options.get("start_new_session"))
        return child

    def add(self, start: Callable[[int], Process], on_line: OnLine | None = None) -> Child:
        """Supervises the process that `start` returns. `start` receives the descriptor for the process's output."""
        last_lines: deque[str] = deque(maxlen=_KEPT_LINES)

        def record(line: str) -> None:
            last_lines.append(line)
            if on_line is not None:
                on_line(line)

        with self.pipe(record) as output:
            self.children.append(Child(len(self.children), start(output), last_lines))
        return self.children[-1]

    @contextlib.contextmanager
    def pipe(self, on_line: OnLine, on_end: Callable[[], object] | None = None) -> Iterator[int]:
        """Watches a new pipe and yields its write end, to be passed to a child inside the block."""
        reading, writing = os.pipe()
        self.watch(reading, on_line, on_end)
        try:
            yield writing
        finally:
            os.close(writing)

    def watch(self, descriptor: int, on_line: OnLine, on_end: Callable[[], object] | None = None) -> None:
        """Takes ownership of a readable descriptor. Calls `on_line` for each line, and `on_end` at end of file."""
        self._selector.register(descriptor, selectors.EVENT_READ, _Stream(on_line, on_end))

    @property
    def is_reading(self) -> bool:
        """Whether any stream is still open."""
        return bool(self._selector.get_map())

    def pump(self, timeout: float) -> None:
        """Delivers the lines that have arrived. Waits at most `timeout` seconds for the first data."""
        for _ in range(_MAX_READS):
            events = self._selector.select(timeout)
            if not events:
                return
            for key, _mask in events:
                self._read(key.fd, key.data)
            timeout = 0.0

    def _read(self, descriptor: int, stream: _Stream) -> None:
        try:
            data = os.read(descriptor, 65536)
        except ConnectionResetError:  # a socket whose peer exited with unread input
            data = b""
        *lines, stream.partial = (stream.partial + data).split(b"\n")
        if not data:
            self._unwatch(descriptor)
            lines += [stream.partial] if stream.partial else []
        for line in lines:
            stream.on_line(line.decode(errors="replace"))
        if not data and stream.on_end is not None:
            stream.on_end()

    def _unwatch(self, descriptor: int) -> None:
        self._selector.unregister(descriptor)
        os.close(descriptor)

    def running(self) -> list[int]:
        """Returns the numbers of the children that have not exited."""
        return [child.number for child in self.children if child.process.poll() is None]

    def first_failure(self) -> Child | None:
        """Returns the likely cause among the failed children: one killed by a signal, else the lowest number."""
        failed = [child for child in self.children if child.process.poll()]
        return min(failed, key=lambda child: (child.process.poll() or 0) > 0, default=None)

    def wait_until(self, done: Callable[[], object], timeout: float | None, poll: float = _POLL_SECONDS) -> bool:
        """Delivers lines until `done()` is true; returns False after `timeout` seconds. Checks every `poll` seconds."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        while not done():
            if (left := deadline - time.monotonic()) <= 0:
                return False
            self.pump(min(left, poll))
        self.pump(0.0)
        return True

    def join(self, timeout: float | None) -> Child | None:
        """Waits until all children have exited, one has failed, or the timeout expires. Returns the first failure.

        It does not wait for end of file, because a process that a child left behind may hold the pipes open.
        """
        self.wait_until(lambda: not self.running() or self.first_failure(), timeout)
        failure = self.first_failure()
        if failure is not None:
            self.wait_until(lambda: not self.running(), _GRACE_SECONDS)
        return failure

    def stop(self, *, wait: float = 0.0, terminate: float = 0.0) -> None:
        """Kills and reaps the children. They get `wait` seconds to exit, then SIGTERM and `terminate` seconds more."""
        if wait:
            self.wait_until(lambda: not self.running(), wait, poll=0.01)
        if terminate:
            for child in self.children:
                child.signal(signal.SIGTERM)
            self._reap(terminate)
        for child in self.children:
            child.signal(signal.SIGKILL)
        self._reap(_REAP_SECONDS)
        for number in self.running():
            print(
                f"theseus: process {self.children[number].process.pid} was killed but has not exited, and is left "
                "behind; see dmesg for a driver or a file system that hangs",
                file=sys.stderr,
            )

    def _reap(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while self.running() and time.monotonic() < deadline:
            time.sleep(0.01)  # no callbacks here: one of them may be the reason for stopping

    def close(self, *, wait: float = 0.0, terminate: float = 0.0) -> None:
        """Stops the children as `stop` does and closes all streams. May be called twice."""
        try:
            self.stop(wait=wait, terminate=terminate)
        finally:
            for descriptor in [key.fd for key in self._selector.get_map().values()]:
                self._unwatch(descriptor)


def python_command(module: str, *arguments: str) -> list[str]:
    """Returns the command that calls a module's `main()` in a new interpreter, with this interpreter's import path.

    `python -m` would search the current folder first, and could find sources instead of the installed package.
    """
    path = [os.path.abspath(entry) for entry in sys.path]
    code = f"import sys; sys.path[:] = {path!r}; from {module} import main; main()"
    return [sys.executable, "-c", code, *arguments]


def exit_with_parent(parent: int | None = None) -> None:
    """Asks the kernel to kill this process when its parent dies. Exits at once if `parent` (a pid) has died already."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if parent is not None and os.getppid() != parent:
        os._exit(1)
