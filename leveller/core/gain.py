"""What LEVELLER gains, from rounds in which the same jobs ran once with their levels and once without."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, stdev
from typing import NamedTuple

__all__ = ["Comparison", "Gain", "Round", "compare"]

#: Student's t for a two-sided 95 %, by degrees of freedom from 1. The last one errs on the safe side for all others.
_T = (12.71, 4.31, 3.19, 2.78, 2.58, 2.45, 2.37, 2.31, 2.27, 2.23)


class Round(NamedTuple):
    """Each job's steps per second with levels and without."""

    levelled: Mapping[str, float]
    plain: Mapping[str, float]


@dataclass(frozen=True)
class Gain:
    """A ratio, and its 95 % confidence interval."""

    ratio: float
    low: float
    high: float

    @property
    def verdict(self) -> str:
        """`gain`, `loss`, or `none` if the interval allows both."""
        return "gain" if self.low > 1 else "loss" if self.high < 1 else "none"


@dataclass(frozen=True)
class Comparison:
    """Speeds with levels over those without: of each job, and `worst`, of the lowest progress rate.

    left_out: the jobs that were missing or made no step in some phase, or have no ideal time
    """

    jobs: dict[str, Gain]
    worst: Gain
    left_out: list[str]


def compare(rounds: Sequence[Round], ideals: Mapping[str, float]) -> Comparison:
    """`rounds` are two or more. Raises ValueError if no job can be compared."""
    phases = [phase for each in rounds for phase in each]
    seen = {job for phase in phases for job in phase}
    jobs = sorted(job for job in seen & ideals.keys() if all(phase.get(job, 0) > 0 for phase in phases))
    if not jobs:
        raise ValueError("no job made steps in all phases: compare while jobs run, or with longer phases (--seconds)")

    def lowest(phase: Mapping[str, float]) -> float:
        return min(phase[job] * ideals[job] for job in jobs)

    return Comparison(
        {job: _gain([each.levelled[job] / each.plain[job] for each in rounds]) for job in jobs},
        _gain([lowest(each.levelled) / lowest(each.plain) for each in rounds]),
        sorted(seen.difference(jobs)),
    )


def _gain(ratios: Sequence[float]) -> Gain:
    logs = [math.log(each) for each in ratios]
    mean, margin = fmean(logs), _T[min(len(logs) - 1, len(_T)) - 1] * stdev(logs) / math.sqrt(len(logs))
    return Gain(math.exp(mean), math.exp(mean - margin), math.exp(mean + margin))
