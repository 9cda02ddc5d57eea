"""What LEVELLER gains, from rounds in which the same jobs ran once with their levels and once without."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

from theseus_common.gain import Gain

__all__ = ["Comparison", "Round", "compare"]


class Round(NamedTuple):
    """Each job's progress rate over its weight, with levels and without. All are above 0."""

    levelled: Mapping[str, float]
    plain: Mapping[str, float]


@dataclass(frozen=True)
class Comparison:
    """Speeds with levels over those without: of each job, and `worst`, of the lowest progress rate."""

    jobs: dict[str, Gain]
    worst: Gain


def compare(rounds: Sequence[Round]) -> Comparison:
    """Jobs may come and go, so a round counts for those in both of its phases. Raises ValueError for too few rounds."""
    shared = [(each, jobs) for each in rounds if len(jobs := each.levelled.keys() & each.plain.keys()) > 1]
    if len(shared) < 2:
        raise ValueError("fewer than two rounds had several jobs on shared links: try again while such jobs run")
    seen: dict[str, list[tuple[float, float]]] = {}
    for each, jobs in shared:
        for job in jobs:
            seen.setdefault(job, []).append((each.levelled[job], each.plain[job]))
    # Each side's worst job is chosen by all rounds, or the side with more noise would lose.
    levelled, plain = ({job: fmean(each[side] for each in its) for job, its in seen.items()} for side in range(2))
    worst = [
        each.levelled[min(jobs, key=levelled.__getitem__)] / each.plain[min(jobs, key=plain.__getitem__)]
        for each, jobs in shared
    ]
    gains = {job: Gain.of([on / off for on, off in its]) for job, its in sorted(seen.items()) if its[1:]}
    return Comparison(gains, Gain.of(worst))
