"""The agent's and the controller's own decisions around jobs on one fluid link, in simulated time."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field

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


def run(jobs: list[Job], seconds: float, *, levelled: bool = True) -> list[Job]:
    agent, state = AgentJobs({}, Marking(), 300.0), ControllerState(Lazy(LowestRateFirst(6), None), Profiler())
    state.join("host", 0.0)
    flows = [FiveTuple("tcp", "10.0.0.1", port, "10.0.0.2", 9) for port in range(len(jobs))]
    plans = [job.work(0, job.start) for job in jobs]
    sends_at = [job.start + plan[0] for job, plan in zip(jobs, plans, strict=True)]
    left = [plan[1] for plan in plans]
    now, poll_at = 0.0, 0.0 if levelled else math.inf
    while now < seconds:
        if now >= poll_at:
            agent.flows({str(n): {flows[n]: ("link",)} for n, job in enumerate(jobs) if job.start <= now})
            state.report("host", agent.report(0, now), now)
            for levels in state.rank(now).values():
                agent.levels(levels, now)
            for each in state.status(now)["jobs"]:
                jobs[int(each["job"])].shown.append((now, each["rate"]))
            poll_at = now + min(1.0, max(0.1, state.period / 4))
        sending = {n: agent.ranked.get(flows[n], 0) for n, at in enumerate(sends_at) if at <= now}
        served = [n for n, level in sending.items() if level == max(sending.values())]
        later = min(
            seconds, poll_at, *(at for at in sends_at if at > now), *(now + left[n] * len(served) for n in served)
        )
        for n in served:
            left[n] -= (later - now) / len(served)
            if left[n] < 1e-9:
                jobs[n].ends.append((later, sum(plans[n])))
                if jobs[n].reports:
                    agent.iteration(str(n), len(jobs[n].ends), later)
                plans[n] = jobs[n].work(len(jobs[n].ends), later)
                sends_at[n], left[n] = later + plans[n][0], plans[n][1]
        now = later
    return jobs
