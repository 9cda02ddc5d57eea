"""Finds the slow NICs whose traffic has moved to other NICs, from the counters of this host's flows. Pure.

The net plugin and rail failover act without the agents, so this is how they learn of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

__all__ = ["Failover", "Relief"]

_RELIEVED = 0.8  # of its usual share; one of two NICs keeps two thirds of that at half speed
# Without a detour, a slow NIC falls behind only during a call, and then sends alone.
_READS_IN_A_ROW = 4
_SURE_GAIN = 2.0  # over a slow NIC's speed, which is known only roughly
# Not in a row: while a plan is on trial, it takes turns with failover.
_GAINING_READS, _KEPT_READS = 6, 15
_READS_OF_SPAN = 10
_IDLE = 0.05  # of the bytes of a usual read


class Failover:
    """Follows the messages that are resent over other rails. NICs are known by their ids."""

    def __init__(self) -> None:
        self._reads: dict[int, int] = {}
        self._gains: dict[int, tuple[bool, ...]] = {}  # of the latest reads, each judged by the speed of its time

    def take(self, resent: Mapping[int, int], slow: Collection[int], speeds: Mapping[int, float]) -> tuple[int, ...]:
        """Returns the slow NICs most of whose bytes keep being resent.

        `resent` has, for both ends of each active flow, the bytes a second resent since the last read minus those sent.
        `speeds` has the bytes a second that slow NICs can carry, where known.
        """
        self._reads = {nic: self._reads.get(nic, 0) for nic in slow}
        self._gains = {nic: self._gains.get(nic, (False,) * _KEPT_READS) for nic in slow}
        if resent:
            for nic, gains in self._gains.items():
                self._gains[nic] = *gains[1:], resent.get(nic, 0) > _SURE_GAIN * speeds.get(nic, 0) > 0
            self._reads = {nic: reads + 1 for nic, reads in self._reads.items() if resent.get(nic, 0) > 0}
        return tuple(nic for nic, reads in self._reads.items() if reads >= _READS_IN_A_ROW)

    @property
    def gained(self) -> tuple[int, ...]:
        """The NICs of which far more keeps being resent than they could carry."""
        return tuple(nic for nic, gains in self._gains.items() if gains[-1] and sum(gains) >= _GAINING_READS)


class Relief:
    """Follows the shares of this host's NICs, which are known by their ids."""

    def __init__(self) -> None:
        self._usual: Counter[int] = Counter()  # bytes while no NIC was slow
        self._usual_reads = 0
        self._span: Counter[int] = Counter()  # the latest of those bytes
        self._highest: dict[int, float] = {}  # the share in any whole span
        self._low_reads: dict[int, int] = {}

    @property
    def nics(self) -> tuple[int, ...]:
        """The slow ones that now carry clearly less than their usual share."""
        return tuple(nic for nic, reads in self._low_reads.items() if reads >= _READS_IN_A_ROW)

    def take(self, sent: Mapping[int, int], slow: Collection[int]) -> None:
        """`sent` has the bytes of each NIC of the host since the last read, a second or more ago."""
        self._low_reads = {nic: self._low_reads.get(nic, 0) for nic in sent if nic in slow}
        total = sum(sent.values())
        if total <= _IDLE * self._usual.total() / max(self._usual_reads, 1):
            return
        if not self._low_reads:
            self._learn(sent)
        for nic, reads in self._low_reads.items():
            # A detour may be older than the agents' finding, and has then lowered the NIC's mean share.
            earlier = min(self._highest.get(nic, 1.0), 1 / len(sent))
            usual = max(self._usual[nic] / max(self._usual.total(), 1), earlier)
            self._low_reads[nic] = reads + 1 if sent[nic] / total < _RELIEVED * usual else 0

    def _learn(self, sent: Mapping[int, int]) -> None:
        self._usual.update(sent)
        self._span.update(sent)
        self._usual_reads += 1
        if self._usual_reads % _READS_OF_SPAN == 0:
            for nic, its in self._span.items():
                self._highest[nic] = max(self._highest.get(nic, 0.0), its / self._span.total())
            self._span.clear()
