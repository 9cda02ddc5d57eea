"""Two jobs on shared network cards: LEVELLER's levels between them, Hermod's order inside them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from hermod.graph.build import build
from hermod.graph.builtin import builtin_model
from hermod.graph.model import Layout
from hermod.sim import FAIR, HERMOD, Fabric, predict, simulate_jobs
from leveller.core.levels import LowestRateFirst
from leveller.core.model import ClusterView, Flow, JobView, LevelPolicy

#: Four GPUs of each server belong to the one, four to the other; a card serves one GPU of each.
JOBS: Mapping[str, Layout] = {
    "qwen1.5-moe-a2.7b": Layout(dp=16, pp=4, ep=16, zero=2, micro_batches=8, gpus_per_server=4),
    "mixtral-8x7b": Layout(dp=16, pp=4, ep=8, tp=2, zero=2, micro_batches=8, gpus_per_server=4),
}
FABRIC = Fabric(100e9 / 8, cards=4)


@dataclass(frozen=True)
class Shares:
    """What two jobs get of each other."""

    name: str
    rates: dict[str, float]

    @property
    def least(self) -> float:
        """The lowest R."""
        return min(self.rates.values())

    def row(self) -> list[str]:
        """As the table has it."""
        return [self.name, ", ".join(f"{job} {rate:.3f}" for job, rate in self.rates.items()), f"{self.least:.3f}"]


class Leveller:
    """Asks a policy of LEVELLER for levels, as its controller would: by the iterations that jobs have completed."""

    def __init__(self, policy: LevelPolicy, ideal: Mapping[str, float]) -> None:
        self._policy, self._ideal = policy, ideal

    def __call__(self, now: float, ended: Mapping[str, Sequence[float]]) -> Mapping[str, int]:
        """Levels of the jobs, as simulate_jobs asks for them."""
        jobs = {
            job: JobView(job, rate=len(ends) * self._ideal[job] / now if now > 0 else None, ideal=self._ideal[job])
            for job, ends in ended.items()
        }
        found = self._policy.levels(ClusterView(now, jobs, [Flow(job, job, ("cards",)) for job in jobs]))
        return {job: found.of.get(job, 0) for job in jobs}


def _progress(ended: Sequence[float], until: float) -> float:
    """Iterations done by then, the one under way by its time."""
    times = [0.0, *ended]
    done = sum(each <= until for each in ended)
    if done == len(ended):
        return float(done)
    return done + (until - times[done]) / (times[done + 1] - times[done])


def stacked(iterations: int) -> list[Shares]:
    """Runs both jobs with none, one and both of the two; R until the first job is through with its iterations."""
    graphs = {
        name: build(builtin_model(name), layout, iterations=iterations, representatives=True)
        for name, layout in JOBS.items()
    }
    ideal = {name: predict(graph, FABRIC, HERMOD) for name, graph in graphs.items()}
    found = []
    for name, order, levelled in (
        ("fair share", FAIR, False),
        ("LEVELLER", FAIR, True),
        ("Hermod", HERMOD, False),
        ("LEVELLER and Hermod", HERMOD, True),
    ):
        levels = Leveller(LowestRateFirst(2), ideal) if levelled else None
        outcomes = simulate_jobs(graphs, FABRIC, order, levels)
        until = min(outcome.ended[-1] for outcome in outcomes.values())
        rates = {job: _progress(each.ended, until) * ideal[job] / until for job, each in outcomes.items()}
        found.append(Shares(name, rates))
    return found
