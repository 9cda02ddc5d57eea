"""How long an iteration takes a job that is alone on the network."""

from __future__ import annotations

from itertools import pairwise
from statistics import median

__all__ = ["IdealTime"]

#: An iteration that takes this multiple of the median includes other work, such as an evaluation or a checkpoint.
_UNUSUAL = 1.8
_MAX_KEPT = 256


class IdealTime:
    """The typical iteration time, excluding the first (warm-up) iteration and outliers.

    Feed it while the job runs without contention.
    """

    def __init__(self) -> None:
        self._last: tuple[int, float] | None = None
        self._durations: list[float] = []

    def restart(self) -> None:
        """Discards all measurements."""
        self._last = None
        self._durations.clear()

    def record(self, step: int, now: float) -> None:
        """Takes note that iteration `step` is complete at `now`, in seconds. Steps that go back begin a new stretch."""
        if self._last is not None and step > self._last[0] and now > self._last[1]:
            steps = step - self._last[0]
            self._durations += [(now - self._last[1]) / steps] * min(steps, _MAX_KEPT)
            del self._durations[:-_MAX_KEPT]
        if self._last is None or step != self._last[0]:
            self._last = (step, now)

    @property
    def iterations(self) -> int:
        """How many durations are known."""
        return len(self._durations)

    @property
    def value(self) -> float | None:
        """Seconds of an iteration; None as long as there is none."""
        if not self._durations:
            return None
        usual = _UNUSUAL * median(self._durations)
        kept = [each for each in self._durations if each <= usual]
        # Average neighbouring iterations, whose lengths may alternate when one's last packets overlap the next one's
        # computation.
        return median((one + other) / 2 for one, other in pairwise(kept)) if len(kept) > 1 else kept[0]
