"""Reports training progress to the host's LEVELLER agent, if there is one (leveller/jobs/theseus.py)."""

from __future__ import annotations

import os
import socket
import threading
import time
import warnings

from theseus_common.frames import Packer, frame, peer_credentials
from theseus_common.steps import steps
from theseus_py.settings import environment

__all__ = ["follow_optimizers", "step"]

_NAME = "\0theseus-leveller"
_HELLO, _STEP, _VERSION = 1, 4, 1
_RETRY_SECONDS = 2.0
#: The agent treats a larger increase as a jump of the counter (leveller/core/pace.py).
_MAX_AT_ONCE = 10**6


class _Progress:
    """One per process. Reporting never blocks: a report is dropped if the agent's socket is full."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._completed = self._by_optimizers = 0
        self._connection: socket.socket | None = None
        self._try_at = 0.0
        self._pid = os.getpid()

    def step(self, count: int, *, by_optimizer: bool = False) -> None:
        with self._lock:
            # The program's first report repeats what its optimizer has counted.
            self._completed += count if by_optimizer else max(0, count - self._by_optimizers)
            self._by_optimizers = self._by_optimizers + count if by_optimizer else 0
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
        try:
            connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        except OSError:  # out of descriptors
            return False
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

    The job's record, LEVELLER and Hermod use this count. A program with a PyTorch optimizer need not call it; one that
    does replaces the optimizer's count. One rank or all ranks may call it. LEVELLER knows a job by LEVELLER_JOB,
    THESEUS_JOB_ID or MASTER_ADDR. Raises ValueError if `count` is below 1. A count above one million (probably a time
    or a number of tokens) causes a warning and counts as one iteration.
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
    steps.add(int(count))
    _progress.step(int(count))


def follow_optimizers() -> None:
    """Counts and reports the steps of PyTorch's optimizers."""
    steps.on_optimizer = lambda: _progress.step(1, by_optimizer=True)
    steps.hook_optimizers()
