"""Flow rates over spans of several windows, and the speed to expect from a healthy NIC.

TCP, bursts and the scheduler make a single 20 ms window show between half and twice a NIC's speed. Healthy NICs were
measured at no less than 0.5 of their speed over 60 ms, 0.77 over 200 ms and 0.92 over 600 ms. Large slowdowns are
therefore detected first, and small ones take longer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import Flow, Observation, capacity_evidence

# The backlog fraction from which a NIC is a reference for the current speed of the others (usually with all peers at
# once), and the fraction from which it measures the capacity.
_MIN_BACKLOG = 0.05
_FULL_TIME = 0.8
# The quantile of the reference NICs to use. More than half may be slowed by sharing a rail with a slow NIC.
_REFERENCE_QUANTILE = 75
# The usual speed is sampled over this many windows, and this many samples are kept, so that a bad phase does not become
# the norm.
_USUAL_WINDOWS = 3
_LOOKS_KEPT = 512
_FEW_LOOKS = 16


class History:
    """The last `longest` windows of all flows.

    `capacity` is each NIC's bytes per second, hosts x rails, or None to learn one value from the majority.
    """

    def __init__(
        self, hosts: int, rails: int, longest: int, capacity: NDArray[np.float64] | None, usual: float = 0.0
    ) -> None:
        """`usual`: bytes a second that were learned before; 0: nothing was."""
        self._unit = np.ones((hosts, rails)) if capacity is None else capacity
        self._given = capacity is not None
        self._windows: deque[Mapping[Flow, Observation]] = deque(maxlen=longest)
        self._usual: deque[float] = deque(maxlen=_LOOKS_KEPT)
        if usual > 0:
            self._usual.extend([usual] * _FEW_LOOKS)
        self._until_next = _USUAL_WINDOWS

    def __len__(self) -> int:
        return len(self._windows)

    @property
    def capacity(self) -> NDArray[np.float64]:
        """Each NIC's typical bytes per second while backlogged; 0 if unknown."""
        return self._usual_part() * self._unit

    @property
    def is_given(self) -> bool:
        """Whether the capacity was given instead of learned."""
        return self._given

    @property
    def usual(self) -> float:
        """The learned bytes per second; 0 if there is too little data or the capacity was given."""
        return 0.0 if self._given or not self.knows else self._usual_part()

    @property
    def knows(self) -> bool:
        """Whether the usual speed is known, and not only the current one."""
        return self._given or len(self._usual) >= _FEW_LOOKS

    def forget(self) -> None:
        """Drops all windows, because the plans are about to change. The learned speed is kept."""
        self._windows.clear()

    def add(self, flows: Mapping[Flow, Observation]) -> None:
        """Takes in one window."""
        self._windows.append(flows)
        self._until_next -= 1
        if self._given or self._until_next > 0 or len(self) < _USUAL_WINDOWS:
            return
        self._until_next = _USUAL_WINDOWS
        part = self._typical(self.over(_USUAL_WINDOWS), _FULL_TIME, 50)
        if part > 0:
            self._usual.append(part)

    def over(self, windows: int) -> dict[Flow, Observation]:
        """Returns what each flow got in the last `windows` windows together."""
        count = min(windows, len(self._windows))
        moved: dict[Flow, float] = {}
        waited: dict[Flow, float] = {}
        avoided: set[Flow] = set()
        span = 0.0
        for number in range(len(self._windows) - count, len(self._windows)):
            flows = self._windows[number]
            span += max((seen.seconds for seen in flows.values()), default=0.02)
            for flow, (goodput, backlogged, seconds, is_avoided) in flows.items():
                waited[flow] = waited.get(flow, 0.0) + backlogged * seconds
                moved[flow] = moved.get(flow, 0.0) + goodput * backlogged * seconds
                if is_avoided:
                    avoided.add(flow)
        return {
            flow: Observation(moved[flow] / max(time, 1e-9), min(1.0, time / span), span, flow in avoided)
            for flow, time in waited.items()
        }

    def expected(self, flows: Mapping[Flow, Observation]) -> NDArray[np.float64]:
        """Returns the bytes per second that a healthy NIC would have reached in a span; 0 if unknown.

        It is at most the usual speed, and at most what the faster NICs reached in the same span, because a lack of CPU
        time slows all NICs.
        """
        now, usual = self._typical(flows, _MIN_BACKLOG, _REFERENCE_QUANTILE), self._usual_part()
        return (min(now, usual) if min(now, usual) > 0 else now or usual) * self._unit

    def _usual_part(self) -> float:
        if self._given:
            return 1.0
        return float(np.median(self._usual)) if self._usual else 0.0

    def _typical(self, flows: Mapping[Flow, Observation], least: float, percentile: float) -> float:
        moved, _, longest = capacity_evidence(flows, *self._unit.shape)
        telling = longest >= least
        if 2 * np.count_nonzero(telling) < telling.size:
            return 0.0
        return float(np.percentile((moved / self._unit)[telling] / longest[telling], percentile))
