"""When everything would happen if each coflow had the network for itself: no order of coflows is faster than this."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import inf

from hermod.graph.model import Activity, Kind, TrainingGraph

Card = tuple[int, bool]  # rank, and whether the card's sending side is meant


def cards_of(activity: Activity) -> Iterator[tuple[Card, float]]:
    """Yields each side of a network card that a coflow crosses, with its bytes there."""
    loads: defaultdict[Card, float] = defaultdict(float)
    for source, target, size in activity.flows:
        loads[source, True] += size
        loads[target, False] += size
    yield from loads.items()


@dataclass(frozen=True)
class Timeline:
    """Start and end of each activity, in seconds, and when the first one that waits for it begins.

    From its end to that moment an activity has slack: it could be late by so much, without delaying anything.
    """

    graph: TrainingGraph
    starts: Sequence[float]
    ends: Sequence[float]
    needed: Sequence[float]

    def iteration_end(self, iteration: int = 0) -> float:
        """When the last activity of an iteration is done."""
        return max(
            end for each, end in zip(self.graph.activities, self.ends, strict=True) if each.iteration == iteration
        )

    def bubble(self) -> float:
        """Returns how long ranks do not compute during the first iteration's passes, for each second that they do."""
        busy: defaultdict[int, float] = defaultdict(float)
        last = 0.0
        for each, end in zip(self.graph.activities, self.ends, strict=True):
            if each.kind is Kind.COMPUTE and each.iteration == 0:
                busy[each.ranks[0]] += each.seconds
                last = max(last, end)
        return last * len(busy) / sum(busy.values()) - 1


def timeline(graph: TrainingGraph, link_bytes: float) -> Timeline:
    """Returns when each activity runs alone on cards of `link_bytes` a second (in each direction).

    ValueError: the cards carry nothing.
    """
    if not 0 < link_bytes < inf:
        raise ValueError("a network card must carry more than nothing, and a finite amount")
    starts: list[float] = []
    ends: list[float] = []
    needed = [inf] * len(graph.activities)
    seconds: dict[int, float] = {}  # the coflows of a layer share one tuple of flows, which is long to hash
    for each in graph.activities:
        start = max((ends[index] for index in each.after), default=0.0)
        length = each.seconds
        if each.flows:
            if id(each.flows) not in seconds:
                seconds[id(each.flows)] = max(load for _, load in cards_of(each)) / link_bytes
            length = seconds[id(each.flows)]
        starts.append(start)
        ends.append(start + length)
        for index in each.after:
            needed[index] = min(needed[index], start)
    return Timeline(graph, starts, ends, [end if when == inf else when for when, end in zip(needed, ends, strict=True)])
