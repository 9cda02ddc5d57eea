"""Keeps the job that goes first from changing at every small difference in rate.

Jobs whose traffic fits into each other's computation settle into taking turns on a link. A change of their order breaks
that pattern, and can cost them more than the difference that it evens out.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from leveller.core.model import JobView

__all__ = ["MARGIN", "discounted", "leaders_of"]

#: A job stays first until a rival's rate is lower by this share.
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
    """Returns the jobs that go before all their rivals by rate, given the last such jobs.

    A job leads only if it and all its rivals are in `jobs` and hardly delayed. Profiles and other turns at the top do
    not count, so the order returns after them.
    """
    places = {
        name: ((job.rate or 0.0) / job.weight, name)
        for name, job in discounted(jobs, before).items()
        if (jobs[name].rate or 0.0) >= _LEAST_RATE
    }
    return {
        name
        for name, place in places.items()
        if rivals.get(name) and all(other in places and place < places[other] for other in rivals[name])
    }
