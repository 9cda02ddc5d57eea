"""Which connections carry a job's data, and for how long they have been quiet. Does no I/O.

That time tells a checkpoint from starvation.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from leveller.core.model import FiveTuple
from leveller.core.rate import LONGEST_PAUSE
from leveller.jobs.sockets import Connection

__all__ = ["Activity"]

#: A connection that takes this many bytes between two scans carries data. Heartbeats, which never pause, take fewer.
_DATA_BYTES = 64 << 10
#: TCP's least retransmission timeout, in seconds.
_STALL_SECONDS = 0.2


class Activity:
    """Follows the TCP connections of a host's jobs from scan to scan."""

    def __init__(self) -> None:
        self._bytes: dict[int, int] = {}  # by inode
        self._data_at: dict[int, float] = {}
        self._opening: set[int] = set()  # new in the last scan, with undelivered bytes

    def update(self, now: float, connections: Collection[Connection]) -> None:
        """Takes in a scan of all connections."""
        before, self._bytes = self._bytes, {each.inode: each.sent + each.received for each in connections}
        self._data_at = {
            inode: at for inode, at in self._data_at.items() if inode in self._bytes and now - at < LONGEST_PAUSE
        }
        self._opening = {each.inode for each in connections if each.undelivered and each.inode not in before}
        for each in connections:
            moved = self._bytes[each.inode] - before.get(each.inode, math.inf)
            if max(0, moved) + each.undelivered >= _DATA_BYTES:
                self._data_at[each.inode] = now

    def control_flows(self, of_job: Collection[Connection]) -> set[FiveTuple]:
        """Returns those that carry only short messages, if others are known to carry the job's data."""
        light = {each.flow for each in of_job if each.inode not in self._data_at}
        return light if any(each.inode in self._data_at for each in of_job) else set()

    def quiet_seconds(self, of_job: Collection[Connection], of_calls: Collection[FiveTuple] = ()) -> float:
        """Returns 0 for a job whose data takes none of these connections, since it must take some other way.

        of_calls: flows that carry no heartbeats, so that the job waits for even a short message on them
        """
        return min((0.0 if each.undelivered else each.silent for each in self._awaited(of_job, of_calls)), default=0.0)

    def is_stalled(self, of_job: Collection[Connection], of_calls: Collection[FiveTuple] = ()) -> bool:
        """Whether packets of the job are held up in the network. Data that a peer does not read is not in flight."""
        return any(each.in_flight and each.silent > _STALL_SECONDS for each in self._awaited(of_job, of_calls))

    def _awaited(self, of_job: Collection[Connection], of_calls: Collection[FiveTuple]) -> list[Connection]:
        if not any(each.inode in self._data_at for each in of_job):
            return []
        # A new connection may replace a starved one, and its process lists it among `of_calls` only a moment later.
        return [
            each
            for each in of_job
            if each.inode in self._data_at or each.inode in self._opening or each.flow in of_calls
        ]
