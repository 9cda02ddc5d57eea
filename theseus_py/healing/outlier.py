"""Finds the one NIC that keeps being slow in both directions, where NICs are too fast for probes.

A congested link or a slow partner would slow other flows too, and a late rank does not slow what it receives. Each of
the shortest spans has one vote, because in a mean over time a single stall outweighs many bursts.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import BUSY, Flows, Indices, Nic, Vector, totals
from theseus_py.healing.capacity import upper_quartile

_SLOW = 0.7  # of the other NICs' speed
_ALIKE = 0.6  # two measurements of one fault reach this part of each other
_LASTING_SECONDS = 0.9  # longer than a stall from packet loss
_CANDIDATES = 3
_KEPT_VOTES = 32


@dataclass
class _Votes:
    """For one NIC, since a time and a span."""

    nic: int
    since: float
    first_span: int
    speeds: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT_VOTES))
    lead: int = 0  # over the spans that could not tell, or told otherwise

    def agree(self, nic: int, speed: float) -> bool:
        return nic == self.nic and _ALIKE < speed / statistics.median(self.speeds) < 1 / _ALIKE


class Outlier:
    """The spans are `windows` long. Within the class, NICs are numbered host * rails + rail."""

    def __init__(self, rails: int, windows: int) -> None:
        self._rails, self._windows = rails, windows
        self._votes: _Votes | None = None
        self._spans = 0
        self._typical = np.ones((2, 1))
        self.questions: list[Nic] = []  # the NICs whose incoming flows it needs

    def take(
        self, at: float, sent: Vector, flows: Flows, senders: Indices, whole: NDArray[np.bool_], named: Sequence[int]
    ) -> dict[Nic, float]:
        """Takes in a span, as `blame.blame` does, in which most NICs are `senders`. Returns an outlier's speed."""
        self._spans += 1
        self._typical = np.array([[upper_quartile(each)] for each in sent[0, senders] / sent[1:, senders]])
        senders = senders[~np.isin(senders, named)]
        slow = senders[self._speeds(sent[:, senders]) < _SLOW]
        if self._votes and self._votes.nic in senders and self._votes.nic not in slow:
            self._votes = None
        candidates = slow[np.argsort(sent[0, slow] / sent[1, slow])[:_CANDIDATES]].tolist()
        self.questions = [divmod(nic, self._rails) for nic in candidates]
        if not candidates or not whole[candidates].all():
            return {}
        found = {nic: speed for nic in candidates if (speed := self._explains_all(nic, sent, flows, senders, named))}
        if len(found) == 1:  # two NICs that only send to each other are alike
            return self._vote(at, *found.popitem())
        if self._votes:
            self._votes.lead -= 1
        return {}

    def _speeds(self, sums: Vector) -> Vector:
        """The counters do not tell whether a NIC's flows ran together or in turn, so it must be slow either way."""
        speeds: Vector = (sums[0] / np.maximum(sums[1:], 1e-12) / self._typical).max(axis=0)
        return speeds

    def _explains_all(self, nic: int, sent: Vector, flows: Flows, senders: Indices, named: Sequence[int]) -> float:
        """Returns a NIC's speed if all slow flows are its own, equally in both directions; otherwise 0."""

        def totals_of(ends: Indices, rows: NDArray[np.bool_]) -> Vector:
            return totals(ends[rows], flows.goodput[rows], flows.backlogged[rows], sent.shape[1])

        received = totals_of(flows.dst, (flows.dst == nic) & ~np.isin(flows.src, named))
        rest = sent.copy()
        rest[:2] -= totals_of(flows.src, np.isin(flows.dst, [nic, *named]))[:2]
        senders = senders[rest[1, senders] > 1e-3 * sent[1, senders]]
        others = senders[senders != nic]
        least, most = sorted(self._speeds(np.column_stack((rest[:, nic], received[:, nic]))).tolist())
        if nic not in senders or not _ALIKE * most < least <= most < _SLOW:
            return 0.0
        speeds = self._speeds(rest[:, others])
        siblings = speeds[others // self._rails == nic // self._rails]
        if not len(siblings) or most > _SLOW * np.median(siblings):
            return 0.0  # its ranks may be slow
        if sent[2, nic] < BUSY * rest[1:, others].min(axis=0).max():
            return 0.0  # its messages may be small
        is_alone = speeds.min() > (most + _SLOW) / 2
        return float(least + most) / 2 if is_alone else 0.0

    def _vote(self, at: float, nic: int, speed: float) -> dict[Nic, float]:
        votes = self._votes
        if votes is None or votes.lead < -self._windows or not votes.agree(nic, speed):
            if votes is not None and votes.lead > 0:
                votes.lead -= 1
                return {}
            votes = self._votes = _Votes(nic, at, self._spans)
        votes.speeds.append(speed)
        votes.lead = min(votes.lead + 1, 2 * self._windows)
        is_repeated = self._spans - votes.first_span >= self._windows  # consecutive spans overlap
        return dict.fromkeys(self.leading(at), statistics.median(votes.speeds)) if is_repeated else {}

    def leading(self, at: float) -> set[Nic]:
        """Returns the NIC that has long had most votes, if any. They do not show that it is still slow."""
        if self._votes and self._votes.lead > 0 and at - self._votes.since >= _LASTING_SECONDS:
            return {divmod(self._votes.nic, self._rails)}
        return set()
