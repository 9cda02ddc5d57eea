"""The agent's and the controller's own decisions around jobs on one fluid link, in simulated time."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field

from leveller.agent.agent import AgentOptions
from leveller.agent.jobs import AgentJobs
from leveller.controller.state import ControllerState
from leveller.core.lazy import Lazy
from leveller.core.levels import LowestRateFirst
from leveller.core.marking import Marking
from leveller.core.model import FiveTuple
from leveller.core.profiling import Profiler


@dataclass
class Job:
    """`work(step, now)` returns the seconds that a step computes, and then those that it needs the link for."""

    work: Callable[[int, float], tuple[float, float]]
    start: float = 0.0
    reports: bool = True
    over_tcp: bool = True  # else the agent does not see when it is quiet
    ends: list[tuple[float, float]] = field(default_factory=list)  # of each step: when, and its seconds alone
    shown: list[tuple[float, float | None]] = field(default_factory=list)

    def rate(self, begin: float, end: float) -> float:
        """The true R of the steps between two moments."""
        inside = [each for each in self.ends if begin <= each[0] <= end]
        return sum(alone for _, alone in inside[1:]) / (inside[-1][0] - inside[0][0]) if len(inside) > 1 else 0.0

    def mean_shown(self, begin: float, end: float) -> float:
        rates = [rate or 0.0 for now, rate in self.shown if begin <= now <= end]
        return sum(rates) / len(rates)


def steady(compute: float, send: float, seed: int = 0, noise: float = 0.03):
    chance = random.Random(seed)
    return lambda *_: (compute * chance.uniform(1 - noise, 1 + noise), send)


class Cluster:
    """Jobs under one agent and the controller, `state`. Without `levelled`, neither runs."""

    def __init__(self, jobs: list[Job], *, levelled: bool = True, window: float | None = None) -> None:
        self.jobs, self.now, self._poll_at = jobs, 0.0, 0.0 if levelled else math.inf
        self._scan_at = 0.0
        self._agent = AgentJobs({}, Marking(), 300.0, window)
        self.state = ControllerState(Lazy(LowestRateFirst(6), None), Profiler())
        self.state.join("host", 0.0)
        self._flows = [FiveTuple("tcp", "10.0.0.1", port, "10.0.0.2", 9) for port in range(len(jobs))]
        self._plans = [job.work(0, job.start) for job in jobs]
        self._sends_at = [job.start + plan[0] for job, plan in zip(jobs, self._plans, strict=True)]
        self._left = [plan[1] for plan in self._plans]

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while (now := self.now) < end:
            if now >= self._poll_at:
                self._poll()
            levels = {n: self._agent.ranked.get(self._flows[n], 0) for n, at in enumerate(self._sends_at) if at <= now}
            served = [n for n, level in levels.items() if level == max(levels.values())]
            ends = [now + self._left[n] * len(served) for n in served]
            self.now = min(end, self._poll_at, *(at for at in self._sends_at if at > now), *ends)
            for n in served:
                self._left[n] -= (self.now - now) / len(served)
                if self._left[n] < 1e-9:
                    self._end_step(n)

    def _poll(self) -> None:
        agent, state, now = self._agent, self.state, self.now
        agent.flows({str(n): {self._flows[n]: ("link",)} for n, job in enumerate(self.jobs) if job.start <= now})
        if now >= self._scan_at:
            self._scan_at = now + AgentOptions.scan
            computing = [n for n, job in enumerate(self.jobs) if job.ends and job.over_tcp and self._sends_at[n] > now]
            agent.quiet = {str(n): now - self.jobs[n].ends[-1][0] for n in computing}
        state.report("host", agent.report(0, now), now)
        for levels in state.rank(now).values():
            agent.levels(levels, now)
        for each in state.status(now)["jobs"]:
            self.jobs[int(each["job"])].shown.append((now, each["rate"]))
        self._poll_at = now + min(1.0, max(0.1, state.period / 4))

    def _end_step(self, n: int) -> None:
        job = self.jobs[n]
        job.ends.append((self.now, sum(self._plans[n])))
        if job.reports:
            self._agent.iteration(str(n), len(job.ends), self.now)
        self._plans[n] = job.work(len(job.ends), self.now)
        self._sends_at[n], self._left[n] = self.now + self._plans[n][0], self._plans[n][1]


def run(jobs: list[Job], seconds: float, *, levelled: bool = True) -> list[Job]:
    Cluster(jobs, levelled=levelled).run(seconds)
    return jobs
