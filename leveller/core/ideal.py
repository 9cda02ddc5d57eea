"""How long a step takes a job that is alone on the network."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from itertools import pairwise
from statistics import median, median_low

__all__ = ["CHANGE", "IdealTime", "typical"]

#: A step that takes this multiple of the median includes other work, such as an evaluation or a checkpoint.
_UNUSUAL = 1.8
#: The estimate rests on so few steps that it follows a change within one profile.
_SAMPLES = 5
#: Steps below this share of the estimate disprove it, since contention only lengthens them.
_DISPROOF = 0.9
#: Times that differ by more than this factor disagree.
CHANGE = 1.15
#: The bounds of the steps between two measurements.
_LEAST_GAP, _MOST_GAP = 8, 30


def typical(durations: Collection[float]) -> float:
    """Returns the usual length of consecutive steps, without those that include other work."""
    limit = _UNUSUAL * median_low(durations)
    kept = [each for each in durations if each <= limit]
    # The means of neighbours suit lengths that alternate, as when one step's last packets overlap the next one's
    # computation. The steps themselves count too, since a single outlier would spoil half of those means.
    return median([*kept, *((one + other) / 2 for one, other in pairwise(kept))])


class IdealTime:
    """The typical time of the last steps that no other job could delay.

    value: in seconds; `given` until it is measured
    measured: the number of such steps so far
    """

    def __init__(self, given: float | None = None) -> None:
        self.value = given
        self.measured = 0
        self._samples: deque[float] = deque(maxlen=_SAMPLES)
        self._latest: deque[float] = deque(maxlen=_SAMPLES)
        self._anchor = 0.0  # the estimate at its last change
        self._unchanged = self._age = 0  # the steps since then, and since the last sample

    @property
    def is_due(self) -> bool:
        """Whether the job should be first. One step confirms an estimate, and one that disagrees calls for more.

        A young estimate is checked sooner, because its measurement may have been disturbed.
        """
        if not self._samples or self.value is None:
            return True
        if self._age == 0:
            return len(self._samples) < 3 or not _agree(self._samples[-1], self.value)
        return self._age >= min(_MOST_GAP, max(_LEAST_GAP, self._unchanged // 2))

    def record(self, seconds: float, steps: int, *, is_unhindered: bool) -> None:
        """Records that `steps` took `seconds` together."""
        self._latest.append(seconds / steps)
        self._unchanged += 1
        if is_unhindered:
            self._samples.append(seconds / steps)
            self.measured += steps
            self._age = 0
            if len(self._samples) > 1 or steps > 1:
                self._set(typical(self._samples))
            return
        self._age += 1  # in strides, since each profile costs a sparse log two of them
        if self._anchor and (bound := typical(self._latest)) < _DISPROOF * (self.value or 0.0):
            self._set(bound)
            self.doubt()

    def doubt(self) -> None:
        """Discards the measurements, since the job has changed. The value holds until the next ones."""
        self._samples.clear()

    def _set(self, value: float) -> None:
        self.value = value
        if not _agree(value, self._anchor):
            self._anchor, self._unchanged = value, 0


def _agree(one: float, other: float) -> bool:
    return max(one, other) <= CHANGE * min(one, other)
