"""Decides when a job gets the top level, so that its ideal iteration time can be measured (paper section 3.4)."""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping
from dataclasses import dataclass

__all__ = ["Profiler"]

_MOST_PATIENCE = 8.0


@dataclass
class _Job:
    due: float
    since: float | None = None  # during a profile: its start, or the last progress
    iterations: int = 0  # at the start of a profile, and afterwards at its end
    advances: int = 0
    has_asked: bool = False
    patience: float = 1.0  # in limits
    abandoned_at: int = -1  # the iterations when it last got more
    completed: int = 0


class Profiler:
    """Gives one of any contending jobs the top level at a time, for `iterations` of its iterations.

    A new job is due at once, and then when it asks, or after a random time between 0.5 and 1.5 times `interval`
    seconds. The randomness keeps jobs with equal periods from always colliding at the same point. A job that completes
    no iteration for `limit` seconds loses its turn and stays due, and gets longer the next time.
    """

    def __init__(
        self, iterations: int = 5, interval: float = 600.0, limit: float = 120.0, seed: int | None = 0
    ) -> None:
        if iterations < 2:
            raise ValueError("the first iteration does not count, so a profile takes 2 at least")
        self._iterations = iterations
        self._interval = interval
        self._limit = limit
        self._random = random.Random(seed)
        self._jobs: dict[str, _Job] = {}

    @property
    def profiling(self) -> frozenset[str]:
        """The jobs that run alone at the top now."""
        return frozenset(name for name, job in self._jobs.items() if job.since is not None)

    def update(
        self,
        now: float,
        completed: Mapping[str, int],
        measured: Collection[str],
        meets: Mapping[str, Collection[str]],
        asking: Collection[str] = (),
    ) -> frozenset[str]:
        """Returns the jobs that are profiled from now on.

        completed: iterations of each job there is
        measured: jobs whose ideal time is known already, which makes a new one due later, not at once
        meets: jobs that share a link with one
        asking: jobs that ask for a profile, which ends early when they no longer do
        """
        # A job whose count decreased has restarted, so the earlier measurement was not of its training.
        self._jobs = {name: job for name, job in self._jobs.items() if completed.get(name, -1) >= job.completed}
        for name in sorted(completed.keys() - self._jobs.keys()):
            self._jobs[name] = _Job(due=self._next(now) if name in measured else now)
        for name, job in self._jobs.items():
            if job.since is not None:
                self._end_if_over(job, now, completed[name], is_content=job.has_asked and name not in asking)
            elif name in asking and completed[name] >= job.iterations + self._iterations:
                job.due = min(job.due, now)
            job.completed = completed[name]
        for name, job in sorted(self._jobs.items(), key=lambda item: (item[1].due, item[0])):
            if job.since is None and job.due <= now and self.profiling.isdisjoint(meets.get(name, ())):
                job.since, job.iterations, job.advances, job.has_asked = now, completed[name], 0, name in asking
        return self.profiling

    def _end_if_over(self, job: _Job, now: float, completed: int, *, is_content: bool) -> None:
        assert job.since is not None
        if completed > job.completed:
            job.since, job.advances = now, job.advances + 1
        # The first stride began before the profile, and a log with a line every 100 iterations has long strides.
        if is_content or (completed - job.iterations >= self._iterations and job.advances >= 2):
            job.since, job.iterations, job.due = None, completed, self._next(now)
        elif now - job.since >= self._limit * job.patience:
            if completed > job.abandoned_at:  # it does not hang, so its strides may just be long
                job.patience, job.abandoned_at = min(2 * job.patience, _MOST_PATIENCE), completed
            # It goes to the end of the queue: others may be waiting for the same links.
            job.since, job.iterations, job.due = None, completed, now + self._limit * self._random.uniform(0.5, 1.5)

    def _next(self, now: float) -> float:
        return now + self._interval * self._random.uniform(0.5, 1.5)
