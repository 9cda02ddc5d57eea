"""A speed-up with its uncertainty, from rounds in which a job ran once with a mechanism and once without. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, stdev

__all__ = ["Gain"]

#: Student's t for a two-sided 95 %, by degrees of freedom from 1. The last one errs on the safe side for all others.
_T = (12.71, 4.31, 3.19, 2.78, 2.58, 2.45, 2.37, 2.31, 2.27, 2.23)
_VERDICTS = {"gain": "a gain", "loss": "a loss", "none": "no gain"}


@dataclass(frozen=True)
class Gain:
    """A ratio, its 95 % confidence interval, and the number of rounds that measured it."""

    ratio: float
    low: float
    high: float
    rounds: int

    @classmethod
    def of(cls, ratios: Sequence[float]) -> Gain:
        """Returns the geometric mean of two or more rounds' ratios."""
        logs = [math.log(each) for each in ratios]
        mean, margin = fmean(logs), _T[min(len(logs) - 1, len(_T)) - 1] * stdev(logs) / math.sqrt(len(logs))
        # Rounded outwards to the digits that are shown and stored, so that every reader draws the same verdict.
        ratio, low, high = (round(1000 * math.exp(each), 6) for each in (mean, mean - margin, mean + margin))
        return cls(round(ratio) / 1000, math.floor(low) / 1000, math.ceil(high) / 1000, len(logs))

    @property
    def verdict(self) -> str:
        """`gain`, `loss`, or `none` if the interval allows both."""
        return "gain" if self.low > 1 else "loss" if self.high < 1 else "none"

    def figures(self) -> str:
        """Returns the ratio and its interval in words."""
        return f"{self.ratio:.3f} times ({self.low:.3f} to {self.high:.3f} with 95 % confidence)"

    def conclusion(self) -> str:
        """Returns the verdict and the figures, for a ratio of speeds."""
        return f"{_VERDICTS[self.verdict]} was measured in {self.rounds} rounds: the speed is {self.figures()}"
