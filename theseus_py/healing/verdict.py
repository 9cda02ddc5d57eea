"""A host's part of the monitor: judges the flows that the host sends, and gives the leader a short verdict.

A verdict has the totals of each NIC, and only these flows: a few per NIC that the NIC's own load does not explain, a
few that failover avoids, and those that go to a NIC which the leader watches. A sender cannot see whether other senders
fill a destination, so the leader watches a NIC before it blames one, and for as long as the NIC is marked.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import BUSY, Indices, Vector, bottleneck_load, totals
from theseus_py.healing.history import Counts, History, Rates

NIC_COLUMNS = 4  # the NIC's id, and its blame.totals
FLOW_COLUMNS = 6  # the fields of blame.Flows, with NIC ids
_FLOWS_PER_NIC = 4  # enough to tell a slow source from slow destinations
_LINKS_PER_NIC = 2
# The numbers of the span that measures a NIC's speed, and of the first span that refines a marked NIC's health.
STEADY, FINE = 1, 2
SLOWER = 0.75  # a flow of a burst is evidence only below this fraction of other flows' rate
WINDOW_SECONDS = 0.020
# The leader receives a verdict per host and window.
_LEADER_SECONDS_PER_HOST = 0.00125
_MAX_LEADER_SECONDS = 0.080
# A NIC serves its peers in turns, so rates are noise over less time than it needs to send this much to each.
_BYTES_PER_PEER = 32 << 10
_UNKNOWN_RATE = 5e6  # bytes per second
_LONGEST_WINDOW_SECONDS = 0.4


def window_seconds(hosts: int, rate: float = 0.0) -> float:
    """Returns the time between two steps, for NICs of `rate` bytes per second (0: unknown)."""
    for_leader = min(hosts * _LEADER_SECONDS_PER_HOST, _MAX_LEADER_SECONDS)
    for_peers = min((hosts - 1) * _BYTES_PER_PEER / (rate or _UNKNOWN_RATE), _LONGEST_WINDOW_SECONDS)
    return max(WINDOW_SECONDS, for_leader, for_peers)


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

    def threshold(self, span: int, is_given: bool) -> float:
        """Returns the threshold of a span, without doubt."""
        return self.spans[span][1] * (self.sure if span == 0 and is_given else 1.0)


class Guidance(msgspec.Struct, frozen=True, array_like=True):
    """What the leader tells all hosts."""

    serial: int = 0  # grows with every change
    epoch: int = 0  # grows when the plans are about to change, which outdates all windows
    usual: float = 0.0  # the learned bytes per second of a NIC; 0: unknown
    watched: tuple[int, ...] = ()  # NIC ids


class Verdict(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a host tells the leader. For each span there are two tables of float64, which are empty without traffic."""

    serial: int  # of the guidance that it answers
    epoch: int
    nics: tuple[bytes, ...]
    flows: tuple[bytes, ...]
    links: bytes = b""  # the NIC ids of a few flows of each NIC, from which the leader learns what is connected

    @property
    def is_idle(self) -> bool:
        """Whether the shortest span had no traffic."""
        return not any(self.nics[:1])


class _Span(NamedTuple):
    nics: bytes
    rates: Rates
    load: Vector  # the `bottleneck_load` of each of these flows


class HostJudge:
    """Judges the flows of one host. This is a state machine that does no I/O.

    `rates` has the bytes per second of the host's NICs by id, where they are given.
    """

    def __init__(self, rates: Mapping[int, float] | None = None, limits: Limits | None = None) -> None:
        self.rates = rates or {}
        self._limits = limits or Limits()
        self._history = History([windows for windows, _ in self._limits.spans])
        self._guidance = Guidance()
        self._ids = self._source = self._dst = np.zeros(0, dtype=np.int64)
        self._is_watched = np.zeros(0, dtype=np.bool_)  # the destination of each flow
        self._spans: list[_Span | None] = [None for _ in self._limits.spans]
        self._chosen = [b"" for _ in self._spans]
        self._links = b""

    def step(self, counts: Counts, guidance: Guidance) -> Verdict:
        """Takes in one window, and returns the verdict on all spans."""
        self._follow(guidance)
        if len(counts.src) != len(self._source):
            self._ids, self._source = np.unique(counts.src, return_inverse=True)
            self._dst, self._is_watched = counts.dst, np.isin(counts.dst, guidance.watched)
            self._links = _links(counts.src, counts.dst)
        for number in self._history.add(counts):
            self._spans[number] = self._evaluate(number)
            self._chosen[number] = self._choose(number)
        return self.answer(guidance)

    def answer(self, guidance: Guidance) -> Verdict:
        """Returns the verdict on the windows so far, so that new guidance need not wait for the next window."""
        self._follow(guidance)
        nics = tuple(b"" if span is None else span.nics for span in self._spans)
        return Verdict(guidance.serial, guidance.epoch, nics, tuple(self._chosen), self._links)

    def forget(self) -> None:
        """Drops all windows."""
        self._history.forget()
        self._spans = [None for _ in self._spans]
        self._chosen = [b"" for _ in self._spans]

    def _follow(self, guidance: Guidance) -> None:
        if guidance == self._guidance:
            return
        if guidance.epoch != self._guidance.epoch:
            self.forget()
        self._guidance, self._is_watched = guidance, np.isin(self._dst, guidance.watched)
        self._chosen = [self._choose(number) for number in range(len(self._spans))]

    def _evaluate(self, number: int) -> _Span | None:
        rows, goodput, backlogged, _ = rates = self._history.over(number)
        if not len(rows):
            return None
        source = self._source[rows]
        nics = np.concatenate((self._ids[None], totals(source, goodput, backlogged, len(self._ids))))
        return _Span(nics.T.tobytes(), rates, bottleneck_load(source, goodput, backlogged))

    def _choose(self, number: int) -> bytes:
        """Returns the flows of a span that the leader needs to know."""
        span = self._spans[number]
        if span is None:
            return b""
        rows, goodput, backlogged, avoided = span.rates
        source = self._source[rows]
        # Without a known speed, no NIC counts as saturated, and the leader compares the NICs with each other.
        usual = self._guidance.usual or math.inf
        rates = [self.rates.get(nic) or usual for nic in self._ids.tolist()] if self.rates else ()
        capacity = np.array(rates)[source] if rates else usual
        is_slow = span.load < self._limits.threshold(number, bool(self.rates)) * capacity
        if not (self._guidance.watched or np.count_nonzero(is_slow | avoided)):
            return b""
        is_slow &= backlogged >= BUSY * backlogged.max()
        is_alone = len(rows) == 1 and number >= FINE  # only the leader has a flow to compare it with
        if not (self.rates or self._guidance.usual or is_alone):
            is_slow &= (backlogged >= BUSY) | (goodput < SLOWER * goodput.max())
        chosen = self._is_watched[rows]
        for wanted in filter(np.count_nonzero, (is_slow, avoided)):
            chosen[_lowest(wanted & ~chosen, source, goodput, _FLOWS_PER_NIC)] = True
        if not np.count_nonzero(chosen):
            return b""
        columns = self._ids[source], self._dst[rows], goodput, backlogged, avoided, span.load
        return bytes(np.array(columns, dtype=np.float64).T[chosen].tobytes())


def _links(src: Indices, dst: Indices) -> bytes:
    """Returns each NIC's flows to the next higher ids, in a circle, which connect a full mesh."""
    distance = ((dst - src) % (1 << 53)).astype(np.float64)
    rows = _lowest(np.ones(len(src), dtype=np.bool_), src, distance, _LINKS_PER_NIC)
    return bytes(np.array((src[rows], dst[rows]), dtype=np.float64).T.tobytes())


def _lowest(wanted: NDArray[np.bool_], nic: Indices, values: Vector, count: int) -> Indices:
    """Returns the rows of the `count` wanted flows of each NIC that have the lowest values."""
    rows = np.flatnonzero(wanted)
    if len(rows) <= count:
        return rows
    rows = rows[np.lexsort((values[rows], nic[rows]))]
    lowest: Indices = rows[np.arange(len(rows)) - np.searchsorted(nic[rows], nic[rows]) < count]
    return lowest
