"""Finds a NIC that alone keeps being slow in both directions, where NICs are too fast for probes.

A congested link or a slow partner would slow other flows too, and a late rank does not slow what it receives. Each of
the shortest spans has one vote, because in a mean over time a single stall outweighs many bursts.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import BUSY, Flows, Indices, Nic, Vector, totals
from theseus_py.healing.capacity import upper_quartile

_SLOW = 0.7  # of the other NICs' speed
_WORTH_A_QUESTION = 0.6  # all hosts are told of each, so the noise among thousands of NICs must raise none
_ALIKE = 0.6  # two measurements of one fault reach this part of each other
_SYMMETRIC = 0.75  # the same for its two directions, in the median of the votes, which has less noise
_LOADED = 0.8  # of a typical NIC's busy time; one with less may only have small messages
_TOO_FAST_TO_AVOID = 0.4  # twice the speed below which failover avoids a path
_NEAR_HOSTS = 16  # on each side, which are likely to share a NIC's switch
_LASTING_SECONDS = 0.9  # longer than a stall from packet loss
_KEPT_SECONDS = 60.0
_RECENT_SECONDS = 3.0  # in which a burst that goes on leads to a mark
_CANDIDATES = 3
_KEPT_VOTES = 32
_MOST_LEAD = 6


class Span(NamedTuple):
    """One of the shortest spans, with the arguments of `blame.blame`."""

    window: int  # the number of its last
    sent: Vector
    flows: Flows
    whole: NDArray[np.bool_]


@dataclass
class _Votes:
    """For one NIC, from `since` to `at`."""

    nic: int
    since: float
    at: float
    first_window: int
    speeds: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT_VOTES))
    ratios: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT_VOTES))  # sending over receiving
    lead: int = 0  # over the spans whose slow flows had another pattern

    def agree(self, nic: int, speed: float) -> bool:
        return nic == self.nic and _ALIKE < speed / statistics.median(self.speeds) < 1 / _ALIKE

    @property
    def is_convincing(self) -> bool:
        """Directions of unequal speed have two faults, which may as well be those of the NIC's partners in a ring."""
        return self.lead > 1 and _SYMMETRIC < statistics.median(self.ratios) < 1 / _SYMMETRIC


class Outlier:
    """Spans that are `apart` windows from each other share no traffic. Plain numbers of NICs are as in `Flows`."""

    def __init__(self, hosts: int, rails: int, apart: int) -> None:
        self._hosts, self._rails, self._apart = hosts, rails, apart
        self._votes: _Votes | None = None
        self._typical = np.ones((2, 1))  # the bytes per second of a flow, and of a NIC
        self._busy = 0.0  # a typical NIC's
        self.questions: list[Nic] = []  # the NICs whose incoming flows it needs

    def take(
        self, at: float, span: Span, references: Indices, named: Sequence[int], unnamed: Sequence[int]
    ) -> dict[Nic, float]:
        """Compares the NICs with the `references`, if there are any. Returns the speed of a proven outlier."""
        sent, votes = span.sent, self._votes
        if votes and (votes.nic in named or self._speeds(sent[:, [votes.nic]]) >= _SLOW):
            self._votes = None
        if not len(references):
            return {}
        self._typical = np.array([[upper_quartile(each)] for each in sent[0, references] / sent[1:, references]])
        self._busy = float(np.median(sent[2, references]))
        speeds = self._speeds(sent)
        slow = np.flatnonzero((speeds > 0) & (speeds < _SLOW) & (sent[2] >= _LOADED * self._busy))
        candidates = [nic for nic in slow[np.argsort(speeds[slow])].tolist() if nic not in named][:_CANDIDATES]
        self.questions = [divmod(nic, self._rails) for nic in candidates if speeds[nic] < _WORTH_A_QUESTION]
        watched = sorted(
            nic for nic in candidates if span.whole[nic] and not self._is_among_suspects(nic, span, unnamed)
        )
        for nic in watched:
            if self._has_two_slow_partners(nic, span, named) and (both := self._lone_speeds(nic, span, named)):
                return self._vote(at, span.window, nic, *both)
        if watched and self._votes:
            self._votes.lead -= 1
        return {}

    def leading(self, at: float) -> set[Nic]:
        """Returns the NIC with most votes, once the first is old enough. They do not show that it is still slow."""
        votes = self._votes
        if votes and votes.is_convincing and votes.since + _LASTING_SECONDS <= at < votes.at + _RECENT_SECONDS:
            return {divmod(votes.nic, self._rails)}
        return set()

    def _speeds(self, sums: Vector) -> Vector:
        """The counters do not tell whether a NIC's flows ran together or in turn, so it must be slow either way."""
        speeds: Vector = (sums[0] / np.maximum(sums[1:], 1e-12) / self._typical).max(axis=0)
        return speeds

    def _is_among_suspects(self, nic: int, span: Span, unnamed: Sequence[int]) -> bool:
        """Plans around several marks load the NICs of their hosts, and of these hosts' partners, unevenly."""
        flows = span.flows
        partners = np.concatenate(([nic], flows.src[flows.dst == nic], flows.dst[flows.src == nic]))
        hosts = {each // self._rails for each in unnamed if each != nic}
        return len(unnamed) > 1 and not hosts.isdisjoint((partners // self._rails).tolist())

    def _has_two_slow_partners(self, nic: int, span: Span, named: Sequence[int]) -> bool:
        """With only one, as in a pair or at the leaf of a tree, that partner or the path may be slow."""
        flows = span.flows
        is_slow = (flows.goodput < _SLOW * self._typical[0]) & (flows.backlogged >= BUSY * span.sent[2, nic])
        sources = set(flows.src[(flows.dst == nic) & is_slow].tolist()) - {*named}
        if len(hosts := {each // self._rails for each in sources}) != 1:
            return bool(hosts)
        return bool(span.whole[list(sources)].all()) and hosts.isdisjoint(flows.dst[flows.src == nic] // self._rails)

    def _lone_speeds(self, nic: int, span: Span, named: Sequence[int]) -> tuple[float, float] | None:
        """Returns a NIC's speeds of sending and receiving, if they are alike and no NIC nearby is slow."""
        flows, host = span.flows, nic // self._rails

        def totals_of(ends: Indices, rows: NDArray[np.bool_]) -> Vector:
            return totals(ends[rows], flows.goodput[rows], flows.backlogged[rows], len(span.whole))

        received = totals_of(flows.dst, (flows.dst == nic) & ~np.isin(flows.src, named))
        rest = span.sent.copy()
        rest[:2] -= totals_of(flows.src, np.isin(flows.dst, [nic, *named]))[:2]
        rest[1, list(named)] = 0
        sending, receiving = self._speeds(np.column_stack((rest[:, nic], received[:, nic]))).tolist()
        least, most = sorted((sending, receiving))
        if rest[1, nic] < BUSY * self._busy or not _ALIKE * most < least <= most < _SLOW:
            return None
        if (flows.goodput[flows.dst == nic] > most / _ALIKE * self._typical[1]).any():
            return None  # one flow alone is faster, so the other partners are slow
        if most > _TOO_FAST_TO_AVOID and (flows.avoided & (flows.dst == nic) & ~np.isin(flows.src, named)).any():
            return None  # that path has another fault
        hosts = np.unique((host + np.arange(-_NEAR_HOSTS, _NEAR_HOSTS + 1)) % self._hosts)
        near = (hosts[:, None] * self._rails + np.arange(self._rails)).ravel()
        near = near[(near != nic) & (rest[1, near] > 1e-3 * self._busy)]
        speeds = self._speeds(rest[:, near])
        siblings = speeds[near // self._rails == host]
        if not len(siblings) or most > _SLOW * np.median(siblings):
            return None  # its ranks may be slow
        own = near[near // self._rails == host]
        if named and rest[0, nic] / rest[1, nic] > _SLOW * np.median(rest[0, own] / rest[1, own]):
            return None  # it may only have fewer flows, since plans leave out the named NIC
        is_alone = (speeds[rest[1, near] >= BUSY * self._busy] > (most + _SLOW) / 2).all()
        return (sending, receiving) if is_alone else None

    def _vote(self, at: float, window: int, nic: int, sending: float, receiving: float) -> dict[Nic, float]:
        votes, speed = self._votes, (sending + receiving) / 2
        if votes and votes.lead > 0 and not votes.agree(nic, speed):
            votes.lead -= 1
            return {}
        if not votes or 2 * votes.lead < -_MOST_LEAD or at > votes.at + _KEPT_SECONDS or not votes.agree(nic, speed):
            votes = self._votes = _Votes(nic, at, at, window)
        votes.speeds.append(speed)
        votes.ratios.append(sending / receiving)
        votes.at, votes.lead = at, min(votes.lead + 1, _MOST_LEAD)
        is_repeated = window - votes.first_window >= self._apart
        return dict.fromkeys(self.leading(at), statistics.median(votes.speeds)) if is_repeated else {}
