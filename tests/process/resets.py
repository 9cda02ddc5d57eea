"""Resets the TCP connections of the calling process, which needs no privilege."""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket

LIBC = ctypes.CDLL(None)


def tcp_sockets(stack):
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            descriptor = os.dup(int(name))
            try:
                end = stack.enter_context(socket.socket(fileno=descriptor))
            except OSError:
                os.close(descriptor)
                continue
            if end.proto == socket.IPPROTO_TCP:
                yield end


def reset_connections(accepted: bool = True) -> int:
    """Both ends of each see ECONNRESET. Returns how many there were.

    Unlike a reset from the network, this discards what the own end has acknowledged but not read. So where messages go
    over TCP, leave out the `accepted` ends, which receive them: they get a real reset from the other end.
    """
    count = 0
    with contextlib.ExitStack() as stack:
        ends = list(tcp_sockets(stack))
        ports = {end.getsockname()[1] for end in ends if end.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)}
        for end in ends:
            with contextlib.suppress(OSError):
                if end.getpeername() and (accepted or end.getsockname()[1] not in ports):
                    count += LIBC.connect(end.fileno(), bytes(16), 16) == 0  # to AF_UNSPEC
    return count
