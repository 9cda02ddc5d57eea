"""A connection to a testbed's daemon, and the processes that were started through it."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Mapping, Sequence

from theseus_py.testbed import wire
from theseus_py.testbed.errors import TestbedError


class HostProcess:
    """A process on one host. `pid` is its id in the caller's namespace. It ends with the testbed."""

    def __init__(self, bed: DaemonClient, pid: int, host: int) -> None:
        self._bed = bed
        self.pid = pid
        self.host = host

    def poll(self) -> int | None:
        """Returns the exit status as subprocess does (-9: killed by signal 9); None while the process runs."""
        self._bed.hear(0.0)
        # A process without a reported exit was killed with the testbed.
        return self._bed.exits.get(self.pid, None if self._bed.is_open else -signal.SIGKILL)

    def wait(self, timeout: float | None = None) -> int:
        """Waits for the process and returns its exit status. Raises TimeoutError after `timeout` seconds."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while (code := self.poll()) is None:
            left = 1.0 if deadline is None else deadline - time.monotonic()
            if left <= 0:
                raise TimeoutError(f"process {self.pid} on host {self.host} still runs after {timeout} s")
            self._bed.hear(min(left, 1.0))
        return code

    def send_signal(self, number: int) -> None:
        """Signals the process and its session. Does nothing after it has exited."""
        self._bed.ask({"do": "signal", "pid": self.pid, "signal": int(number)})

    def kill(self) -> None:
        """Sends SIGKILL to the process and its session."""
        self.send_signal(signal.SIGKILL)


class DaemonClient:
    """Sends requests to the daemon and records the process exits that it reports. Thread-safe."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._lock = threading.RLock()
        self._answers: list[wire.Message] = []
        self.exits: dict[int, int] = {}

    @property
    def is_open(self) -> bool:
        """Whether the connection to the daemon is open."""
        return self._connection.fileno() >= 0

    def start(
        self,
        host: int,
        command: Sequence[str],
        *,
        environment: Mapping[str, str] | None = None,
        stdout: int | None = None,
        stderr: int | None = None,
        descriptors: Mapping[str, int] | None = None,
        folder: str | None = None,
        user: str | None = None,
        stdin: int | None = None,
    ) -> HostProcess:
        """Starts a command on a host and returns at once.

        `environment` replaces this process's own. `stdout` and `stderr` are descriptors (default: this process's), as
        is `stdin` (default: no input). Each of `descriptors` is passed on, with its number in the environment variable
        of that name. In a testbed of root's, the command can run as another `user`, with that user's HOME, USER and
        LOGNAME. Raises TestbedError if the command cannot be started.
        """
        named = dict(descriptors or {})
        message = {
            "do": "start",
            "host": host,
            "command": list(command),
            "environment": dict(os.environ if environment is None else environment),
            "folder": folder or os.getcwd(),
            "variables": list(named),
            "user": user,
        }
        output = [1 if stdout is None else stdout, 2 if stderr is None else stderr]
        answer = self.ask(message, [*output, *named.values(), *([] if stdin is None else [stdin])])
        return HostProcess(self, answer["pid"], host)

    def close(self) -> None:
        """Stops the processes started through this object, and the testbed if it created it. May be called twice."""
        with self._lock:
            if not self.is_open:
                return
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_WR)
            # The daemon closes its end after it has stopped the processes.
            self._connection.settimeout(10.0)
            with contextlib.suppress(OSError):
                while (received := wire.receive(self._connection)) is not None:
                    self._note(received[0])
            self._connection.close()

    def ask(self, message: wire.Message, descriptors: Sequence[int] = ()) -> wire.Message:
        """Sends one request and returns the answer. Raises the daemon's error."""
        with self._lock:
            if not self.is_open:
                raise TestbedError("this testbed has been taken down")
            try:
                wire.send(self._connection, message, descriptors)
            except OSError as error:
                raise TestbedError(f"the testbed's daemon is gone: {error}") from error
            while not self._answers:
                self._next()
            answer = self._answers.pop()
        if "error" in answer:
            raise (ValueError if answer["kind"] == "ValueError" else TestbedError)(answer["error"])
        return answer

    def hear(self, timeout: float) -> None:
        """Records process exits. Waits at most `timeout` seconds for the first."""
        with self._lock:
            if not self.is_open:
                return
            readable = _readable(self._connection, timeout)
            while readable:
                self._next()
                readable = _readable(self._connection, 0.0)

    def _next(self) -> None:
        received = wire.receive(self._connection)
        if received is None:
            raise TestbedError("the testbed was taken down or its daemon is gone, which has ended all that ran there")
        self._note(received[0])

    def _note(self, message: wire.Message) -> None:
        if "exit" in message:
            self.exits[message["exit"]] = message["code"]
        else:
            self._answers.append(message)


def _readable(connection: socket.socket, timeout: float) -> bool:
    poller = select.poll()
    poller.register(connection, select.POLLIN)
    return bool(poller.poll(timeout * 1000))
