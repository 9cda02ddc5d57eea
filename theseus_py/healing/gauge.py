"""Measures a marked NIC's speed for people: for events, the status and the report's estimate.

Plans need a health that is never too high and seldom changes, so it is rounded down and may stay a third below the
truth. Single probes and windows err both ways, so the speed is the median of the last few. Recent probes go first,
since the flows of NCCL's sockets were measured at down to half of a slow NIC's speed.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Collection

_READINGS = 15  # per direction
_WINDOW_SECONDS = 0.5  # between two readings of flows, so that they span seconds and do not crowd out the probes
_FAR = 2.0  # a health that differs by this factor shows that the NIC has changed since the readings
_PROBES, _FEWEST_PROBES = 4, 2  # per direction, and in all
_PROBE_SECONDS = 300.0  # for which a probe goes first; the budget may allow only one a minute
_FAR_ABOVE_FLOWS = 3.0  # like _FAR, for probes and a health that flows have set
_STALL_SECONDS = 3.0  # for which all windows of a slow NIC's flows may be far too low
_ALIVE = 0.02  # a dead NIC's counters may show less, by retransmissions and broadcasts


class Gauge:
    """One NIC's readings, as fractions of a healthy NIC's speed. A `way` is a direction (0: out, 1: in)."""

    def __init__(self) -> None:
        self._readings: list[deque[tuple[float, float]]] = [deque(maxlen=_READINGS) for _ in range(2)]
        self._probes: list[deque[tuple[float, float]]] = [deque(maxlen=_PROBES) for _ in range(2)]
        self._silent_at = -math.inf  # when a probe last got no answer, or found next to no traffic

    def begin(self, now: float, speed: float) -> None:
        """Takes in the reading for which a healthy NIC is marked."""
        for way, readings in enumerate(self._readings):
            readings.clear()
            self._probes[way].clear()
            self.take_window(now, way, speed)

    def take_probe(self, now: float, way: int, speed: float) -> None:
        if speed < _ALIVE:
            self._silent_at = now
        if speed > 0:  # otherwise it could not connect
            self._readings[way].append((now, speed))
            self._probes[way].append((now, speed))

    def take_window(self, now: float, way: int, speed: float) -> None:
        """Takes in a window in which the NIC was backlogged throughout."""
        readings = self._readings[way]
        if speed > 0 and (not readings or now >= readings[-1][0] + _WINDOW_SECONDS):
            readings.append((now, speed))

    def speed(self, ways: Collection[int], health: float, changed_at: float) -> float:
        """Returns the speed in the slow `ways` of a NIC that has had this health since `changed_at`."""
        readings = [each for way in ways for each in self._readings[way]]
        latest = max((at for at, _ in readings), default=0.0)
        oldest = latest - _PROBE_SECONDS
        probes = [each for way in ways for at, each in self._probes[way] if at >= oldest]
        # A few stalls lower the health by far more than the NIC has slowed, which the windows between them show.
        reached = max((each for at, each in readings if at >= min(changed_at, latest - _STALL_SECONDS)), default=0.0)
        most = max(health * _FAR_ABOVE_FLOWS, reached if health else 0.0)
        if len(probes) >= _FEWEST_PROBES and health / _FAR <= statistics.median(probes) <= most:
            return round(statistics.median(probes), 3)
        if health == 0:
            # The flows of a slow NIC can stall for seconds, so only a probe shows that it has died.
            alive = [each for way in ways for at, each in self._probes[way] if at > max(oldest, self._silent_at)]
            return round(statistics.median(alive), 3) if alive else 0.0
        if readings and not health / _FAR <= statistics.median(each for _, each in readings) <= health * _FAR:
            readings = [(at, each) for at, each in readings if at >= changed_at]
        if not readings:
            return health
        return round(min(1.0, statistics.median(each for _, each in readings)), 3)
