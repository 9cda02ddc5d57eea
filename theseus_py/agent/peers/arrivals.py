"""Times a probe by what the kernel has received.

An agent that is short of CPU time reads late and in lumps, so the times of its reads can be wrong by any factor.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import time
from collections.abc import Sequence

__all__ = ["KernelArrivals", "last_stretch"]

_TCP_INFO = struct.Struct("=52xI72xQ")  # tcpi_last_data_recv in ms, and tcpi_bytes_received
_CLOCK_MONOTONIC_COARSE = 6  # its resolution is the tick in which TCP counts time
_LEAST_PART = 1 / 8  # of a probe; the time of less is mostly the error of its end


class KernelArrivals:
    """`samples` has times in ns, each with the bytes that had arrived by then, until these are `size`."""

    def __init__(self, connection: socket.socket, size: int) -> None:
        self._connection, self._size = connection, size
        self.samples: list[tuple[int, int]] = []
        self.sample()

    def sample(self) -> None:
        if self.samples and self.samples[-1][1] == self._size:
            return
        with contextlib.suppress(OSError, struct.error):  # a sandbox may lack these fields
            info = self._connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            now, (idle_ms, received) = time.monotonic_ns(), _TCP_INFO.unpack(info)
            if received >= self._size:
                now -= max(0, round(idle_ms * 1e6 - time.clock_getres(_CLOCK_MONOTONIC_COARSE) * 1e9))
            self.samples.append((now, min(received, self._size)))


def last_stretch(samples: Sequence[tuple[int, int]], size: int, burst: int) -> tuple[int, int] | None:
    """Returns the last bytes of a whole probe and their ns, if possible without its first `burst`; None: unknown."""
    if not samples or samples[-1][1] < size:
        return None
    end = samples[-1][0]
    early = [(at, so_far) for at, so_far in samples if size - so_far >= _LEAST_PART * size and at < end]
    if not early:
        return None
    begin, before = next((each for each in early if each[1] >= burst), early[-1])
    return size - before, end - begin
