"""Measures a marked NIC's speed for people: for events, the status and the report's estimate.

Plans need a health that is never too high and seldom changes, so it is rounded down and may stay a third below the
truth. Single probes and windows err both ways, so the speed is the median of the last few.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Iterable

_READINGS = 15  # per direction
_WINDOW_SECONDS = 0.5  # between two readings of flows, so that they span seconds and do not crowd out the probes
_FAR = 2.0  # a health that differs by this factor shows that the NIC has changed since the readings


class Gauge:
    """One NIC's readings, as fractions of a healthy NIC's speed. A `way` is a direction (0: out, 1: in)."""

    def __init__(self) -> None:
        self._readings: list[deque[tuple[float, float]]] = [deque(maxlen=_READINGS) for _ in range(2)]

    def begin(self, now: float, speed: float) -> None:
        """Takes in the reading for which a healthy NIC is marked."""
        for way, readings in enumerate(self._readings):
            readings.clear()
            self.take_probe(now, way, speed)

    def take_probe(self, now: float, way: int, speed: float) -> None:
        if speed > 0:  # otherwise it could not connect
            self._readings[way].append((now, speed))

    def take_window(self, now: float, way: int, speed: float) -> None:
        """Takes in a window in which the NIC was backlogged throughout."""
        if not self._readings[way] or now >= self._readings[way][-1][0] + _WINDOW_SECONDS:
            self.take_probe(now, way, speed)

    def speed(self, ways: Iterable[int], health: float, changed_at: float) -> float:
        """Returns the speed in the slow `ways` of a NIC that has had this health since `changed_at`."""
        readings = [each for way in ways for each in self._readings[way]]
        if readings and not health / _FAR <= statistics.median(each for _, each in readings) <= health * _FAR:
            readings = [(at, each) for at, each in readings if at >= changed_at]
        if not readings or health == 0:
            return health
        return round(min(1.0, statistics.median(each for _, each in readings)), 3)
