"""Lets the monitor judge a job that mostly computes: by the time in which it sends, and with its pauses cut short."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from theseus_py.healing.blame import BUSY, FULL, Flows, Indices, Vector
from theseus_py.healing.capacity import MIN_BACKLOG, Capacity, upper_quartile
from theseus_py.healing.verdict import FINE, SLOWER, STEADY, WINDOW_SECONDS, Limits

PAUSE_SECONDS = 0.55  # a burst stays evidence for this long, and a longer pause counts only as this much
_LONGEST_PAUSE_SECONDS = 60.0  # after this, the job is idle rather than computing
# Bursts are fast if they are far beyond what a probe can send, and what a token bucket lets through.
_FAST_RATE = 1e9  # bytes per second
_FAST_BYTES = 1 << 20


class Bursts(NamedTuple):
    """A span in which most NICs sent, but for only a part of the time."""

    busy: float  # that part, at the busiest NIC
    grade: int  # the span whose threshold suits this much traffic
    is_fast: bool
    goodput: float  # of a typical flow of the faster NICs

    def without_pauses(self, flows: Flows) -> Flows:
        """Returns the flows with their backlogs as fractions of the busy time.

        The counters do not tell whether a NIC's short flows ran together or in turn, so a NIC with more peers may only
        seem faster. A flow that is as fast as the others therefore counts as explained.
        """
        load = np.where(flows.goodput < SLOWER * self.goodput, flows.load, np.inf)
        return flows._replace(backlogged=np.minimum(flows.backlogged / self.busy, 1.0), load=load)


def fast_senders(sent: Vector, windows: int, capacity: Capacity) -> Indices:
    """Returns the NICs with much traffic in a span of so many windows, if they are fast and most of all; else none."""
    moved, summed, longest = sent
    nics = np.flatnonzero((np.minimum(summed, longest) > 0) & (moved * windows * WINDOW_SECONDS >= _FAST_BYTES))
    are_fast = capacity.are_most(len(nics)) and upper_quartile(moved[nics] / longest[nics]) >= _FAST_RATE
    return nics if are_fast else nics[:0]


def bursts_in(sent: Vector, span: int, limits: Limits, capacity: Capacity) -> Bursts | None:
    """Takes a span's `blame.totals`. Returns None if it has no pauses, or too little traffic to leave them out.

    Small messages are slow on any NIC, so bursts count only where most NICs can be compared.
    """
    moved, summed, longest = sent
    busy, windows = float(longest.max()), limits.spans[span][0]
    if not 0 < busy < FULL:
        return None
    if len(nics := fast_senders(sent, windows, capacity)):
        return Bursts(busy, min(span, FINE), True, upper_quartile(moved[nics] / summed[nics]))
    # A slower network needs as much busy time for a threshold as in a job that never pauses (history.py).
    grades = [grade for grade in (STEADY, FINE) if busy * windows >= BUSY * limits.spans[grade][0]]
    nics = np.flatnonzero((summed > 0) & (longest >= MIN_BACKLOG * busy))
    if busy < BUSY and grades and (capacity.are_most(len(nics)) or capacity.are_only_two(len(nics))):
        return Bursts(busy, grades[-1], False, upper_quartile(moved[nics] / summed[nics]))
    return None


class Clock:
    """The monitor's time, which stops in a pause. Evidence thus adds up over steps of any length."""

    def __init__(self) -> None:
        self._last = self._active_at = -math.inf
        self._skipped = 0.0
        self.is_stopped = False

    def advance(self, now: float, is_pause: bool) -> float:
        """Returns the monitor's time for the caller's."""
        if not is_pause:
            self._active_at = now
        self.is_stopped = PAUSE_SECONDS < now - self._active_at < _LONGEST_PAUSE_SECONDS
        if self.is_stopped:
            self._skipped += now - self._last
        self._last = now
        return now - self._skipped
