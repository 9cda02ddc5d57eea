"""Reports a process's steps to the host's LEVELLER agent, if there is one (leveller/jobs/theseus.py)."""

from __future__ import annotations

import os
import re
import socket
import threading
import time
from collections.abc import Callable, Mapping

from theseus_common.frames import Packer, frame, peer_credentials

__all__ = ["StepReporter", "is_leveller_running"]

_NAME = "\0theseus-leveller"
_HELLO, _STEP, _VERSION = 1, 4, 1
_RETRY_SECONDS = 2.0


class StepReporter:
    """One per process. Reporting never blocks: a report is dropped if the agent's socket is full.

    environment: returns the variables that name the job
    """

    def __init__(self) -> None:
        self.environment: Callable[[], Mapping[str, str]] = lambda: os.environ
        self._lock = threading.Lock()
        self._last = 0
        self._connection: socket.socket | None = None
        self._try_at = 0.0
        self._pid = os.getpid()

    def report(self, count: int) -> None:
        """Reports the steps so far. 0 withdraws the earlier reports, and the agent goes back to the job's log."""
        if os.getpid() != self._pid:  # a forked child is not a rank
            return
        with self._lock:
            if count < self._last:
                self._send(0)
            if count not in (0, self._last):
                self._send(count)
            self._last = count

    def _send(self, count: int) -> None:
        if self._connection is None and (time.monotonic() < self._try_at or not self._connect()):
            return
        assert self._connection is not None
        payload = Packer().u64(count).u64(time.monotonic_ns()).take()
        try:
            self._connection.send(frame(_STEP, payload), socket.MSG_NOSIGNAL)
        except BlockingIOError:
            pass
        except OSError:
            self._connection.close()
            self._connection = None

    def _connect(self) -> bool:
        self._try_at = time.monotonic() + _RETRY_SECONDS
        job = _job(self.environment())
        self._connection = _connect(_hello(job)) if job else None
        return self._connection is not None


def is_leveller_running() -> bool:
    """Whether this host has a LEVELLER agent, and with it jobs whose packets go before unmarked ones."""
    connection = _connect(b"")
    if connection is not None:
        connection.close()
    return connection is not None


def _connect(greeting: bytes) -> socket.socket | None:
    try:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    except OSError:  # out of descriptors
        return None
    try:
        connection.connect(_NAME)
        if peer_credentials(connection)[1] not in (0, os.geteuid()):
            raise PermissionError("another user's process listens there")
        connection.send(greeting, socket.MSG_NOSIGNAL)
    except OSError:
        connection.close()
        return None
    return connection


def _job(given: Mapping[str, str]) -> str:
    """The rule is that of csrc/ranks/priority/job_level.cc, which says why."""
    name, address = given.get("LEVELLER_JOB") or given.get("THESEUS_JOB_ID", ""), given.get("MASTER_ADDR")
    is_drawn = re.fullmatch("job-auto-[0-9a-f]{8}", name)
    if address and (not name or (is_drawn and not address.startswith(("localhost", "127.", "::1")))):
        return f"{address}:{given.get('MASTER_PORT', '')}"
    return name


def _hello(job: str) -> bytes:
    def number(name: str, default: int) -> int:
        value = os.environ.get(name, "")
        return int(value) if value.isdecimal() and len(value) < 10 else default

    rank, ranks = number("RANK", 0), number("WORLD_SIZE", 1)
    payload = Packer().u32(_VERSION).u32(os.getpid()).text(os.fsencode(job)).u32(rank).u32(ranks).text("")
    return frame(_HELLO, payload.take())
