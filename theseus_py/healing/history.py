"""Flow rates over spans of several windows.

TCP, bursts and the scheduler make a single 20 ms window show between half and twice a NIC's speed. Healthy NICs were
measured at no less than 0.5 of their speed over 60 ms, 0.77 over 200 ms and 0.92 over 600 ms. Large slowdowns are
therefore detected first, and small ones take longer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import Indices, Vector

# How many times a span is evaluated during its length.
_LOOKS = 5


class Counts(NamedTuple):
    """What the flows of a host did in one window of `seconds`. A flow keeps its row, and new flows are appended."""

    src: Indices  # the NIC ids of both ends
    dst: Indices
    moved: Vector  # bytes acknowledged while backlogged
    waited: Vector  # seconds backlogged
    avoided: NDArray[np.bool_]  # whether failover sent some of the flow's data over another rail
    seconds: float


class Rates(NamedTuple):
    """The flows that were backlogged or avoided during a span: their rows in `Counts`, and their observations."""

    rows: Indices
    goodput: Vector
    backlogged: Vector
    avoided: NDArray[np.bool_]


def stride_of(windows: int) -> int:
    """Returns the number of windows between two evaluations of a span."""
    return max(1, windows // _LOOKS)


class History:
    """Running sums of the flows, with the few snapshots that the spans need. `spans` are numbers of windows."""

    def __init__(self, spans: Sequence[int]) -> None:
        self._strides = [stride_of(windows) for windows in spans]
        self._snapshots: list[deque[tuple[float, Vector]]] = [
            deque(maxlen=windows // stride_of(windows) + 1) for windows in spans
        ]
        self.forget()

    def forget(self) -> None:
        """Drops all windows, because the plans are about to change."""
        self._windows, self._seconds, self._sums = 0, 0.0, np.zeros((3, 0))
        for snapshots in self._snapshots:
            snapshots.clear()
            snapshots.append((0.0, self._sums))

    def add(self, counts: Counts) -> list[int]:
        """Takes in one window. Returns the numbers of the spans that end with it."""
        sums = np.array((counts.moved, counts.waited, counts.avoided), dtype=np.float64)
        sums += _widened(self._sums, sums)
        self._windows, self._seconds, self._sums = self._windows + 1, self._seconds + counts.seconds, sums
        ended = []
        for number, snapshots in enumerate(self._snapshots):
            if self._windows % self._strides[number] == 0:
                snapshots.append((self._seconds, sums))
                if len(snapshots) == snapshots.maxlen:
                    ended.append(number)
        return ended

    def over(self, span: int) -> Rates:
        """Returns what each flow got in the latest span of this number."""
        (begin, before), (end, after) = self._snapshots[span][0], self._snapshots[span][-1]
        sums = after - _widened(before, after)
        rows = (sums[1] + sums[2] > 1e-9).nonzero()[0]
        sums = sums.take(rows, axis=1)
        moved, waited, avoided = sums[0], sums[1], sums[2]
        return Rates(rows, moved / np.maximum(waited, 1e-9), np.minimum(1.0, waited / (end - begin)), avoided > 0)


def _widened(old: Vector, new: Vector) -> Vector:
    """Returns older sums with zeros for the flows that have been appended since."""
    return old if old.shape == new.shape else np.concatenate((old, np.zeros((3, new.shape[1] - old.shape[1]))), axis=1)
