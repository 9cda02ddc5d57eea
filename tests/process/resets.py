"""Resets the TCP connections of the calling process, which needs no privilege."""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket

LIBC = ctypes.CDLL(None)


def reset_connections() -> int:
    """Both ends of each see ECONNRESET. Returns how many there were."""
    count = 0
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            descriptor = os.dup(int(name))
            try:
                end = socket.socket(fileno=descriptor)
            except OSError:
                os.close(descriptor)
                continue
            with end:
                if end.proto == socket.IPPROTO_TCP and end.getpeername():
                    count += LIBC.connect(descriptor, bytes(16), 16) == 0  # to AF_UNSPEC
    return count
