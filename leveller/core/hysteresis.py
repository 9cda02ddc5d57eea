"""Keeps the job that goes first from changing at every small difference in rate.

Jobs whose traffic fits into each other's computation settle into taking turns on a link. A change of their order breaks
that pattern, and can cost them more than the difference that it evens out.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from leveller.core.model import JobView

__all__ = ["MARGIN", "discounted", "leaders_of"]

#: A job stays first until a rival's rate is lower by this share. Of the default window of R, that is under one step.
MARGIN = 0.05
#: A job below this rate is often delayed. There is no pattern to keep then, and the margin would only cost fairness.
_LEAST_RATE = 0.9


def discounted(jobs: Mapping[str, JobView], leaders: Collection[str]) -> dict[str, JobView]:
    """Returns the jobs as they are to be ranked: the rates of the leaders are lower by the margin."""
    return {
        name: replace(job, rate=job.rate * (1 - MARGIN)) if name in leaders and job.rate is not None else job
        for name, job in jobs.items()
    }


def leaders_of(jobs: Mapping[str, JobView], rivals: Mapping[str, set[str]], before: Collection[str]) -> set[str]:
    """Returns the jobs that are hardly delayed and go before all their rivals by rate, given the last such jobs.

    Profiles and other turns at the top do not count, so the order returns after them.
    """
    ranked = discounted(jobs, before)
    places = {name: (job.rate / job.weight, name) for name, job in ranked.items() if job.rate is not None}
    fast = (name for name, job in jobs.items() if rivals.get(name) and (job.rate or 0.0) >= _LEAST_RATE)
    return {name for name in fast if all(places[name] < places[other] for other in rivals[name] if other in places)}
