"""A file lock with a time limit, which flock(2) lacks. Builds use it too, so it imports the standard library alone."""

from __future__ import annotations

import fcntl
import time
from typing import IO

__all__ = ["lock_within"]

_POLL_SECONDS = 0.1


def lock_within(file: IO[str], seconds: float) -> bool:
    """Locks a file until it is closed. Returns False if others hold the lock for `seconds`. Raises OSError."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        except BlockingIOError:
            if time.monotonic() >= deadline:
                return False
        time.sleep(_POLL_SECONDS)
