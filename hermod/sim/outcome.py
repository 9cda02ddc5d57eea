"""The result of a simulated training graph: times, waits and completion order."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from hermod.graph.model import Activity, Kind, TrainingGraph

__all__ = ["BUBBLE", "Outcome"]

#: Waiting while nothing that is waited for is on the network yet: for other stages' computations.
BUBBLE = "bubble"


@dataclass(frozen=True)
class Outcome:
    """Times in seconds, from 0.

    start, finish: of each activity of the graph. A coflow starts when its last predecessor is done
    ended: when the last computation of each whole iteration was done
    """

    graph: TrainingGraph
    start: list[float]
    finish: list[float]
    ended: list[float]

    @property
    def iteration(self) -> float:
        """The seconds from the end of the last computation of one iteration to that of the next, of the last two.

        With one iteration in the graph, from its start on; then nothing that an iteration leaves to the next is in it.
        """
        return self.ended[-1] - (self.ended[-2] if len(self.ended) > 1 else 0.0)

    def waits(self) -> dict[str, float]:
        """Returns the share of the last iteration that GPUs wait, by the type of the coflow that they wait for.

        Of several the one that came last counts, from when it was on the network; before that it is BUBBLE.
        """
        end = self.ended[-1]
        begin = end - self.iteration
        waited = dict.fromkeys([*(kind.value for kind in Kind if kind is not Kind.COMPUTE), BUBBLE], 0.0)
        free: dict[int, float] = {}
        for index in sorted(self._computations(), key=lambda index: (self.start[index], index)):
            activity = self.graph.activities[index]
            idle = free.get(activity.ranks[0], 0.0), self.start[index]
            free[activity.ranks[0]] = self.finish[index]
            if idle[1] > idle[0] and activity.after:
                last = max(activity.after, key=lambda before: self.finish[before])
                kind = self.graph.activities[last].kind
                sent = idle[1] if kind is Kind.COMPUTE else min(max(self.start[last], idle[0]), idle[1])
                waited[BUBBLE] += _within(idle[0], sent, begin, end)
                if kind is not Kind.COMPUTE:
                    waited[kind.value] += _within(sent, idle[1], begin, end)
        for worker_free in free.values():
            waited[BUBBLE] += _within(worker_free, end, begin, end)
        return {kind: seconds / len(free) / self.iteration for kind, seconds in waited.items()}

    def finished(self, coflows: Iterable[int] | None = None) -> list[Activity]:
        """Returns coflows in the order in which they were done: those of these indices, or all that sent anything."""
        activities = self.graph.activities
        chosen = coflows if coflows is not None else (at for at, each in enumerate(activities) if each.flows)
        return [activities[at] for at in sorted(chosen, key=lambda at: (self.finish[at], at))]

    def _computations(self) -> Iterable[int]:
        return (at for at, each in enumerate(self.graph.activities) if each.kind is Kind.COMPUTE)


def _within(start: float, end: float, begin: float, until: float) -> float:
    return max(0.0, min(end, until) - max(start, begin))
