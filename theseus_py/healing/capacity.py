"""The speed to expect from a healthy NIC."""

from __future__ import annotations

import math
import statistics
from collections import deque

import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import Vector

# The backlog fraction from which a NIC is a reference for the current speed of the others (usually with all peers at
# once), and the fraction from which it measures the capacity.
MIN_BACKLOG = 0.05
_FULL_TIME = 0.8
# Two NICs that send to each other are both slow if one is, so they are no reference.
_MIN_REFERENCES = 3
# A NIC counts as unused after this many windows without a backlog. Where ranks have their own NICs, many may be.
_UNUSED_WINDOWS = 500
# The usual speed is sampled over this many windows, and this many samples are kept, so that a bad phase does not become
# the norm.
_USUAL_WINDOWS = 3
_LOOKS_KEPT = 512
_FEW_LOOKS = 16
# No NIC exceeds its capacity. If recent samples are faster by this factor, the older ones were of a bad phase.
_FASTER = 1.15
_COLLAPSED = 0.05  # a speed below this part of the usual one is a fault, however long it lasts
# On an evenly slow network, no NIC reaches the first part of the usual speed, and each the second part of the best.
_SLOW = 0.8
_EVEN = 0.65
_UNEVEN = 0.2  # a NIC below this part of the best has a fault of its own


class Capacity:
    """`given` is each NIC's bytes per second, hosts x rails, or None to learn one value from the majority.

    `usual` is a value that was learned before, or 0.
    """

    def __init__(self, hosts: int, rails: int, given: NDArray[np.float64] | None, usual: float = 0.0) -> None:
        self.is_given = given is not None
        self._unit = np.ones((hosts, rails)) if given is None else given
        self._samples: deque[float] = deque([usual] * _FEW_LOOKS if usual > 0 else (), maxlen=_LOOKS_KEPT)
        self._recent: deque[float] = deque(maxlen=_FEW_LOOKS)
        self._part = 1.0 if self.is_given else usual  # the usual speed, as a multiple of the unit
        self._windows = 0
        self._used_until = np.zeros(hosts * rails, dtype=np.int64)

    @property
    def of_nics(self) -> NDArray[np.float64]:
        """Each NIC's typical bytes per second while backlogged; 0 if unknown."""
        return self._part * self._unit

    @property
    def usual(self) -> float:
        """The learned bytes per second; 0 if there is too little data or the capacity was given."""
        return 0.0 if self.is_given or not self.is_known else self._part

    @property
    def is_known(self) -> bool:
        """Whether the usual speed is known, and not only the current one."""
        return self.is_given or len(self._samples) >= _FEW_LOOKS

    def learn(self, sent: Vector, is_usual: bool, is_fast: bool = False, of_bursts: float = 0.0) -> None:
        """Takes in the `blame.totals` of the shortest span. Call it once per window.

        While a NIC is slow, the job is not `is_usual`: the others may wait for it, and only raise a known speed.
        `is_fast`: the span has fast bursts (bursts.py), which need not fill it.
        `of_bursts`: a flow's bytes per second in the recent bursts of a job with pauses. Few of these may last long
        enough for a sample, unless a stall or a fault lengthens them.
        """
        self._windows += 1
        self._used_until[sent[2] > 0] = self._windows + _UNUSED_WINDOWS
        if self.is_given or self._windows % _USUAL_WINDOWS:
            return
        # A NIC's busy time lies between its longest backlog and the sum of all. It is known where these are close.
        speeds = self._speeds(sent, _FULL_TIME * (np.minimum(sent[1], 1.0) if is_fast else 1.0))
        if not self.are_most(len(speeds), 1) or (part := _quantile(speeds, 0.5)) <= 0:
            return
        if not is_fast and part < _SLOW * of_bursts:
            return
        self._recent.append(part)
        if (is_usual and part > _COLLAPSED * self._part) or not self.is_known:
            self._samples.append(part)
        if self.is_known and statistics.median(self._recent) > _FASTER * self._part and len(self._recent) == _FEW_LOOKS:
            self._samples = deque(self._recent, maxlen=_LOOKS_KEPT)
        self._part = statistics.median(self._samples)

    def expected(self, sent: Vector, is_fast: bool) -> NDArray[np.float64]:
        """Returns the bytes per second that a healthy NIC would have reached in a span; 0 if unknown.

        It is at most the usual speed, and at most what the faster NICs reached in the same span, because a lack of CPU
        time slows all NICs.
        """
        speeds = self._speeds(sent, 0.0 if is_fast else MIN_BACKLOG)
        now = upper_quartile(speeds) if self.are_most(len(speeds)) else 0.0
        if self.are_only_two(len(speeds)) and not self.is_known:
            now = max(float(speeds.max()), self._part)
        # In a job of short bursts, the first few samples may well be those of a fault, which lengthens the backlogs.
        return ((min(now, self._part) if self.is_known else now) or self._part) * self._unit

    def is_evenly_slow(self, sent: Vector) -> bool | None:
        """Whether all NICs in use are about equally slow in a long span; None if that does not tell.

        A single slow NIC can hold back all others, but only it is then backlogged with all its peers.
        """
        telling = np.flatnonzero(sent[2] >= MIN_BACKLOG)
        if not self.is_known or len(telling) < _MIN_REFERENCES:
            return None
        moved, summed, longest = sent[:, telling]
        speeds = moved / longest / self.of_nics.ravel()[telling]
        if speeds.max() > _SLOW or speeds.min() < _UNEVEN * speeds.max():
            return False
        is_even = len(telling) >= self._used() and all(each.min() >= _EVEN * each.max() for each in (speeds, summed))
        return is_even or None

    def are_most(self, nics: int, fewest: int = _MIN_REFERENCES) -> bool:
        """Half of the NICs are not enough: one slow NIC or rank may hold back just these, while the others wait."""
        return nics >= fewest and 2 * nics > self._used()

    def are_only_two(self, nics: int) -> bool:
        """Whether just these two of several NICs send, as between the stages of a pipeline."""
        return nics == self._used() == 2 and self._unit.shape[1] > 1

    def _used(self) -> int:
        return int(np.count_nonzero(self._used_until > self._windows))

    def _speeds(self, sent: Vector, backlog: float | Vector) -> Vector:
        moved, _, longest = sent
        telling = np.flatnonzero((longest >= backlog) & (longest > 0))
        speeds: Vector = moved[telling] / self._unit.ravel()[telling] / longest[telling]
        return speeds


def upper_quartile(speeds: Vector) -> float:
    """Returns the speed of a healthy NIC. More than half may be slowed by sending to a slow one."""
    return _quantile(speeds, 0.75)


def _quantile(values: Vector, part: float) -> float:
    place = math.ceil(part * (len(values) - 1))
    return float(np.partition(values, place)[place])
