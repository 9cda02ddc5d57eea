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
_CLOCK_MONOTONIC_COARSE = 6
_TICK_NS = round(1e9 * time.clock_getres(_CLOCK_MONOTONIC_COARSE))  # in which TCP counts time
_LEAST_TICKS = 3  # the end of a stretch may be half a tick early, or one and a half late
_LEAST_PART = 1 / 8  # of a probe


class KernelArrivals:
    """`samples` has times in ns, each with the bytes that had arrived by then, until these are `size`.

    So many unread bytes as `window` may stop the sender. The samples before such a stop are dropped.
    """

    def __init__(self, connection: socket.socket, size: int, window: int) -> None:
        self._connection, self._size, self._window = connection, size, window
        self.samples: list[tuple[int, int]] = []
        self.sample()

    def sample(self) -> None:
        if self.samples and self.samples[-1][1] == self._size:
            return
        with contextlib.suppress(OSError, struct.error):  # a sandbox may lack these fields
            before = time.monotonic_ns()
            info = self._connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            idle_ms, received = _TCP_INFO.unpack(info)
            idle_ns = idle_ms * 10**6
            if received >= self._size:
                # The count is off by up to a tick. Allowing for all of it would make a healthy NIC, whose stretch is
                # shortest, seem a fifth slower.
                self.samples.append((time.monotonic_ns() - max(0, idle_ns - _TICK_NS // 2), self._size))
                return
            if idle_ns > _TICK_NS and self.samples and received - self.samples[-1][1] >= self._window:
                self.samples.clear()
            self.samples.append((before, received))


def last_stretch(samples: Sequence[tuple[int, int]], size: int, burst: int) -> tuple[int, int] | None:
    """Returns the last bytes of a whole probe and their ns, if possible without its first `burst`; None: unknown."""
    if not samples or samples[-1][1] < size:
        return None
    end = samples[-1][0]
    early = [(at, so_far) for at, so_far in samples if size - so_far >= _LEAST_PART * size]
    if not early:
        return None
    begin, before = next((each for each in early if each[1] >= burst), early[-1])
    return (size - before, end - begin) if end - begin >= _LEAST_TICKS * _TICK_NS else None
