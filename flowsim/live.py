"""Steps a simulation event by event, under the caller's control."""

from __future__ import annotations

from flowsim import _core


class Live:
    """Flows that can be started repeatedly and reprioritised while they run (`Network.live`).

    Only the network's links, paths, weights and priorities are used; sizes, start times, dependencies and tasks are
    ignored. All changes between two calls of `advance` happen at one instant. A method that raises ValueError changes
    nothing.
    """

    def __init__(self, core: _core.Live) -> None:
        self._core = core

    @property
    def now(self) -> float:
        """The present time in seconds, from 0."""
        return self._core.now

    def start(self, flow: int, size: float) -> None:
        """Start an idle flow with `size` bytes, which must be positive."""
        self._core.start(flow, size)

    def set_priority(self, flow: int, priority: int) -> None:
        """Set the priority of a running or idle flow, from 0 (highest) to 255."""
        self._core.set_priority(flow, priority)

    def set_capacity(self, link: int, capacity: float) -> None:
        """Change a link's capacity, in bytes per second."""
        self._core.set_capacity(link, capacity)

    def next(self) -> float:
        """Return the time at which the next flow finishes; infinity if none can at the current rates."""
        return self._core.next()

    def advance(self, time: float) -> list[int]:
        """Advance to `time`, but not beyond `next()`, and return the flows that have finished."""
        return self._core.advance(time)

    def rate(self, flow: int) -> float:
        """Return a flow's current rate in bytes per second."""
        return self._core.rate(flow)

    def left(self, flow: int) -> float:
        """Return a flow's remaining bytes; 0 if it is idle."""
        return self._core.left(flow)
