"""Distinguishes trained steps from jumps of the counter: a resumed checkpoint, a wrong argument, a stray line."""

from __future__ import annotations

__all__ = ["DISCARD", "Pace"]

#: A step value that means that all earlier steps counted other work than training.
DISCARD = -1

#: A stride this many times as long, and as fast, as the job's usual one is a jump.
_SUSPECT = 20
#: The iterations per stride and per second that are assumed until the job's own are known.
_ASSUMED = 50
_LONGEST_STRIDE = 10**6


class Pace:
    """Follows the step numbers of one job, from `step` at `now`. A stride is the difference of two in a row."""

    def __init__(self, step: int, now: float) -> None:
        self.step, self.time = step, now
        self._began = now
        self._stride = _ASSUMED
        self._strides = 0
        self._trained = 0

    def began_with_jump(self, step: int, now: float) -> bool:
        """Whether `step` shows that the only stride so far was a jump, as from 0 to the step of a checkpoint."""
        stride, seconds = step - self.step, now - self.time
        if self._strides != 1 or stride <= 0 or self._trained <= _SUSPECT * stride:
            return False
        return self._trained * seconds > _SUSPECT * stride * (self.time - self._began)

    def advance(self, step: int, now: float) -> int:
        """Returns the iterations that were trained to reach `step`: none where it went back, or jumped."""
        stride, seconds, lived = step - self.step, now - self.time, self.time - self._began
        self.step, self.time = step, now
        if not 0 < stride <= _LONGEST_STRIDE:
            return 0
        speed = self._trained / lived if self._trained and lived > 0 else _ASSUMED
        usual, self._stride = max(self._stride, speed * seconds), stride
        if stride > _SUSPECT * usual:
            return 0
        self._strides += 1
        self._trained += stride
        return stride
