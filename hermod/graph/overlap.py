"""The three places where coflows of one job meet on a network card (Hermod, Figure 1).

A coflow can be under way from when it is ready until something waits for it. Two coflows whose stretches overlap, and
that cross the same side of a card, meet: whatever orders the network decides which of them goes first.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

from hermod.graph.model import Activity, Kind
from hermod.graph.timeline import Card, Timeline, cards_of


class Case(StrEnum):
    """Which of the three."""

    MICRO_BATCHES = "I"  # EP and PP of two micro-batches
    GRADIENTS = "II"  # DP of late layers under EP and PP
    EDGE = "III"  # the next iteration's first coflows under this one's DP


@dataclass(frozen=True, slots=True)
class Meeting:
    """Two coflows that can want one card at once. Neither waits for the other, or they could not."""

    case: Case
    first: int  # indices of activities, in the order of their start
    second: int
    card: Card  # one of those on which they meet
    start: float
    seconds: float  # by how much the one can hold up the other


def meetings(times: Timeline) -> list[Meeting]:
    """Returns every pair of coflows that meet, by their time. Those of DP alone are no case of their own."""
    found: dict[tuple[int, int], Meeting] = {}
    for card, coflows in _coflows_of_cards(times).items():
        active: list[int] = []
        for index in coflows:
            start = times.starts[index]
            active = [each for each in active if times.needed[each] > start]
            for other in active:
                case = _case(times.graph.activities[other], times.graph.activities[index])
                if case is not None and (other, index) not in found:
                    together = min(times.needed[other], times.needed[index]) - start
                    longest = min(times.ends[each] - times.starts[each] for each in (other, index))
                    found[other, index] = Meeting(case, other, index, card, start, min(together, longest))
            active.append(index)
    return sorted(found.values(), key=lambda each: (each.start, each.first, each.second))


def _coflows_of_cards(times: Timeline) -> dict[Card, list[int]]:
    """Returns the coflows of each card, by their start."""
    cards: defaultdict[Card, list[int]] = defaultdict(list)
    for index, activity in enumerate(times.graph.activities):
        if activity.flows and times.ends[index] > times.starts[index]:
            for card, _ in cards_of(activity):
                cards[card].append(index)
    for coflows in cards.values():
        coflows.sort(key=lambda index: (times.starts[index], index))
    return cards


def _case(one: Activity, other: Activity) -> Case | None:
    of_replicas = (one.kind is Kind.DP) + (other.kind is Kind.DP)
    if of_replicas == 2:
        return None
    if one.iteration != other.iteration:
        return Case.EDGE
    if of_replicas:
        return Case.GRADIENTS
    same = (one.micro_batch, one.backward) == (other.micro_batch, other.backward)
    return None if same else Case.MICRO_BATCHES


@dataclass(frozen=True, slots=True)
class Contention:
    """All meetings of one case between two types of coflow."""

    case: Case
    kinds: tuple[Kind, Kind]
    count: int
    seconds: float
    longest: Meeting


def contentions(times: Timeline, found: list[Meeting]) -> Iterator[Contention]:
    """Sums meetings up, case by case, what meets longest first."""
    groups: defaultdict[tuple[Case, tuple[Kind, Kind]], list[Meeting]] = defaultdict(list)
    order = list(Kind)
    for each in found:
        kinds = sorted((times.graph.activities[index].kind for index in (each.first, each.second)), key=order.index)
        groups[each.case, (kinds[0], kinds[1])].append(each)
    sums = [
        Contention(case, kinds, len(group), sum(each.seconds for each in group), max(group, key=lambda m: m.seconds))
        for (case, kinds), group in groups.items()
    ]
    cases = list(Case)
    yield from sorted(sums, key=lambda each: (cases.index(each.case), -each.seconds))
