"""os.pidfd_open for every Python. Those that were built for an old C library, such as conda-forge's, lack it."""

from __future__ import annotations

import ctypes
import os

__all__ = ["open_process"]

_SYS_PIDFD_OPEN = 434  # on x86-64 and aarch64 alike

_libc = ctypes.CDLL(None, use_errno=True)


def open_process(pid: int) -> int:
    """Returns a descriptor that becomes readable when the process exits. Raises OSError."""
    descriptor: int = _libc.syscall(ctypes.c_long(_SYS_PIDFD_OPEN), ctypes.c_long(pid), ctypes.c_long(0))
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"a process cannot be watched (Linux 5.3 is needed): {os.strerror(number)}")
    return descriptor
