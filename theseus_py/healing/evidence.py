"""Finds NICs that perform below expectation, over spans of several lengths.

A large slowdown shows within a few windows, while a small one needs more. health.py draws the conclusions.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import Direction, Flow, Nic, Observation, Window, look
from theseus_py.healing.history import History

# How many times a span is evaluated during its length.
_LOOKS = 5
# Indices of the span that measures a NIC's speed, and of the first span that refines a marked NIC's health.
_STEADY = 1
_FINE = 2


@dataclass(frozen=True)
class Limits:
    """The thresholds below which a NIC is suspected, as fractions of a healthy NIC's speed."""

    # Pairs of a span in windows and its threshold.
    spans: tuple[tuple[int, float], ...] = ((3, 0.3), (10, 0.6), (30, 0.75), (100, 0.88))
    # Scales the thresholds while the usual speed is unknown, or while another NIC is marked, since plans around that
    # NIC load the others unevenly.
    doubt: float = 0.75
    sure: float = 1.5  # scales the shortest span's threshold if the capacity is given
    # In doubtful cases, short spans count only for a NIC at or below this speed.
    severe: float = 0.15
    worse: float = 0.9  # a marked NIC is lowered again if it falls to this fraction of its health
    much_worse: float = 0.25  # the same for short spans


class Evidence:
    """The evidence of recent windows about a cluster's NICs, hosts x rails.

    `capacity` is each NIC's bytes per second, or None to learn it. `usual` is a previously learned value, or 0.
    """

    def __init__(
        self, hosts: int, rails: int, capacity: NDArray[np.float64] | None, usual: float, limits: Limits
    ) -> None:
        self._limits = limits
        longest = max(windows for windows, _ in limits.spans)
        self._history = History(hosts, rails, longest, capacity, usual)
        self._nothing = look({}, np.zeros((hosts, rails)))
        self._looks = [self._nothing for _ in limits.spans]  # the latest evaluation of each span
        self._windows = 0
        self._health = np.ones((hosts, rails))  # before this window
        # The estimated health of slow NICs: those that are certainly at fault, and those that are tied with another.
        self.suspects: dict[Nic, float] = {}
        self.ties: dict[Nic, float] = {}
        # Ends of flows that failover avoids, if the other end is not known to be slow.
        self.avoided: frozenset[Nic] = frozenset()

    @property
    def usual(self) -> float:
        """Returns the learned bytes per second; 0 if nothing has been learned."""
        return self._history.usual

    @property
    def capacity(self) -> NDArray[np.float64]:
        """Returns bytes a second of each NIC, as given or learned so far; 0: nothing seen yet."""
        return self._history.capacity

    @property
    def steady(self) -> Window:
        """Returns the evidence of the span that is long enough to measure a NIC's speed."""
        return self._looks[_STEADY]

    @property
    def fine(self) -> Window:
        """Returns the evidence of the shortest long span."""
        return self._looks[_FINE]

    def is_doubtful(self, nic: Nic | None = None) -> bool:
        """Returns whether a slowdown could have another cause than a fault of `nic`."""
        others = int(np.count_nonzero(self._health < 1)) - (nic is not None and bool(self._health[nic] < 1))
        return not self._history.knows or others > 0

    def forget(self) -> None:
        """Drops all windows, because the plans are about to change. The learned speed is kept."""
        self._history.forget()
        self._looks = [self._nothing for _ in self._looks]

    def add(self, flows: Mapping[Flow, Observation], health: NDArray[np.float64]) -> None:
        """Adds one window, and compares the NICs with `health` over all spans that end with it."""
        history = self._history
        history.add(flows)
        self.suspects, self.ties = {}, {}
        self._health = health
        shortest = history.over(self._limits.spans[0][0])
        self.avoided = frozenset(
            (flow[way], flow.rail)
            for flow, seen in shortest.items()
            for way in range(2)
            if seen.avoided and health[flow[1 - way], flow.rail] == 1
        )
        self._windows += 1
        for number, (windows, _) in enumerate(self._limits.spans):
            if self._windows % max(1, windows // _LOOKS) == 0:
                span = shortest if number == 0 else history.over(windows)
                expected = history.expected(span)
                known = len(history) >= windows and bool(expected.any())
                self._looks[number] = look(span, expected, self._limit(number)) if known else self._nothing
            self._note_suspects(number)
        self._clear_slow_hosts()

    def _limit(self, span: int) -> float:
        sure = self._limits.sure if span == 0 and self._history.is_given else 1.0
        return self._limits.spans[span][1] * sure * (self._limits.doubt if self.is_doubtful() else 1.0)

    def _note_suspects(self, number: int) -> None:
        """Records the suspects of a span, using the shorter spans' evidence on the same NICs."""
        last = self._looks[number]
        for nic in last.blamed | last.tied:
            limit = self._limit(number)
            if number < _FINE and self.is_doubtful(nic):
                limit = min(limit, self._limits.severe)
            health = self._health[nic]
            most = _least(nic, last, last.at_most)
            less = self._limits.worse if number >= _FINE else self._limits.much_worse
            if most > limit or (health < 1 and most > less * health):
                continue
            shorter = self._looks[min(number, _FINE) if health < 1 or number >= _FINE else 0 : number + 1]
            left = min(_least(nic, last, each.at_least) for each in shorter)
            # A tied NIC is not judged by long spans, which may be mostly out of date.
            marked = any(self._health[other] < 1 for other in last.tied if other[1] == nic[1])
            found = self.suspects if nic in last.blamed else None if number > _STEADY or marked else self.ties
            if found is not None:
                found[nic] = min(left, found.get(nic, 1.0))

    def _clear_slow_hosts(self) -> None:
        """Clears hosts whose NICs all seem equally slow. The cause lies elsewhere, and no plan would help."""
        hosts, rails = self._health.shape
        for host in range(hosts):
            left = [self.suspects[host, rail] for rail in range(rails) if (host, rail) in self.suspects]
            if rails > 1 and len(left) == rails and min(left) > self._limits.severe:
                for rail in range(rails):
                    del self.suspects[host, rail]


def _least(nic: Nic, window: Window, speeds: Direction) -> float:
    """Returns a NIC's lowest speed in the directions with unexplained flows; 1 if there are none."""
    host, rail = nic
    ways = {way for flow in window.unexplained if flow.rail == rail for way in range(2) if flow[way] == host}
    return min((float(speeds[way, host, rail]) for way in ways if window.busy[way, host, rail] > 0), default=1.0)
