"""Removes the marks of a crashed agent where the kernel does not.

A guard is a separate process in the agent's network namespace. It waits for the agent to exit and then removes its
rules. Both hold an abstract socket name, which is unique per network namespace. The next agent starts only when both
are gone, so a guard never removes another agent's rules. If both are killed, the next agent removes the leftovers.
"""

from __future__ import annotations

import errno
import importlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress

__all__ = ["Guard", "GuardError"]

_NAME = "\0leveller-enforce"
_LONGEST_WAIT = 3.0


class GuardError(OSError):
    """The guard cannot start, for example because another agent runs in this network namespace."""


class Guard:
    """Excludes other agents, and cleans up after a crash of this one, until `close`.

    cleanup: a module-level function that removes the rules; the guard imports it by name
    """

    def __init__(self, cleanup: Callable[[], object]) -> None:
        self._held = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        try:
            self._hold()
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "leveller.enforce.guard", cleanup.__module__, cleanup.__name__],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=[self._held.fileno()],
                start_new_session=True,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            )
        except OSError as error:
            self._held.close()
            raise GuardError(error.errno, error.strerror) from None

    def _hold(self) -> None:
        deadline = time.monotonic() + _LONGEST_WAIT
        while True:
            try:
                self._held.bind(_NAME)
                return
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                if time.monotonic() > deadline:
                    raise OSError(
                        errno.EBUSY, "another agent marks flows in this network namespace; stop it first"
                    ) from None
                time.sleep(0.02)

    def close(self) -> None:
        """Stops the guard, which first removes any remaining rules."""
        if self._process.stdin is not None:
            self._process.stdin.close()
        try:
            self._process.wait(2 * _LONGEST_WAIT)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._held.close()


def _main(module: str, function: str) -> None:
    for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(each, signal.SIG_IGN)
    sys.stdin.buffer.read()
    with suppress(OSError):
        getattr(importlib.import_module(module), function)()


if __name__ == "__main__":
    _main(*sys.argv[1:])
