"""Reports training progress to the host's LEVELLER agent, if there is one (leveller/jobs/theseus.py)."""

from __future__ import annotations

import os
import socket
import threading
import time
import warnings

from theseus_common.frames import Packer, frame, peer_credentials
from theseus_py.settings import environment

__all__ = ["step"]

_NAME = "\0theseus-leveller"
_HELLO, _STEP, _VERSION = 1, 4, 1
_RETRY_SECONDS = 2.0
#: The agent treats a larger increase as a jump of the counter (leveller/core/pace.py).
_MAX_AT_ONCE = 10**6


class _Progress:
    """One per process. Reporting never blocks: a report is dropped if the agent's socket is full."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._completed = 0
        self._connection: socket.socket | None = None
        self._try_at = 0.0
        self._pid = os.getpid()

    def step(self, count: int) -> None:
        with self._lock:
            self._completed += count
            if self._connection is None and time.monotonic() < self._try_at:
                return
            self._report()

    def _report(self) -> None:
        if os.getpid() != self._pid:  # a forked child is not a rank
            return
        if self._connection is None and not self._connect():
            return
        assert self._connection is not None
        payload = Packer().u64(self._completed).u64(time.monotonic_ns()).take()
        try:
            self._connection.send(frame(_STEP, payload))
        except BlockingIOError:
            pass
        except OSError:
            self._connection.close()
            self._connection = None

    def _connect(self) -> bool:
        self._try_at = time.monotonic() + _RETRY_SECONDS
        job = _job()
        if not job:
            return False
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        try:
            connection.connect(_NAME)
            if peer_credentials(connection)[1] not in (0, os.geteuid()):
                raise PermissionError("another user's process listens there")
            connection.send(_hello(job))
        except OSError:
            connection.close()
            return False
        self._connection = connection
        return True


def _job() -> str:
    given = environment()
    if name := given.get("LEVELLER_JOB") or given.get("THESEUS_JOB_ID"):
        return name
    address = os.environ.get("MASTER_ADDR", "")
    return f"{address}:{os.environ.get('MASTER_PORT', '')}" if address else ""


def _hello(job: str) -> bytes:
    def number(name: str, default: int) -> int:
        value = os.environ.get(name, "")
        return int(value) if value.isdecimal() and len(value) < 10 else default

    rank, ranks = number("RANK", 0), number("WORLD_SIZE", 1)
    payload = Packer().u32(_VERSION).u32(os.getpid()).text(os.fsencode(job)).u32(rank).u32(ranks).text("")
    return frame(_HELLO, payload.take())


_progress = _Progress()


def step(count: int = 1) -> None:
    """Reports that `count` more training iterations are complete.

    LEVELLER's agent then does not need to parse the job's log. One rank or all ranks may call it. Without an agent, a
    call costs one clock read. A process without LEVELLER_JOB, THESEUS_JOB_ID or MASTER_ADDR belongs to no job and
    reports nothing. Raises ValueError if `count` is below 1. A count above one million (probably a time or a number of
    tokens) causes a warning and counts as one iteration.
    """
    if count < 1:
        raise ValueError(f"the number of completed iterations must be 1 or more, not {count}")
    if not count <= _MAX_AT_ONCE:
        warnings.warn(
            f"step() takes the iterations since its last call, at most {_MAX_AT_ONCE}: this call counts as one",
            RuntimeWarning,
            stacklevel=2,
        )
        count = 1
    _progress.step(int(count))
