"""Maps any number of queue positions to the network's 256 priorities.

Only contention matters: a coflow's priority is the length of the longest chain of coflows under way that go before it,
each meeting the next on a link. So order is kept wherever two coflows meet, and few priorities suffice, as coflows that
are over count no more. Beyond 256 the last ones share.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from hermod.sim.policy import Place

__all__ = ["LAST", "Contender", "fold"]

LAST = 255


@dataclass(frozen=True, slots=True)
class Contender:
    """A coflow under way: the links that it crosses, and its places in queues."""

    links: tuple[int, ...]
    places: tuple[Place, ...]


def fold(contenders: Collection[Contender]) -> list[int]:
    """Returns the priority of each, 0 (first) to 255.

    If a coflow is in two queues, such as job levels and its job's own order, the first queue decides.
    """
    ranked = sorted(enumerate(contenders), key=lambda each: [place for _, place in each[1].places])
    # Of each queue on each link: the last place seen, the priority behind all lower places, and behind that one, too.
    seen: dict[tuple[str, int], tuple[int, int, int]] = {}
    priorities = [0] * len(ranked)
    for number, contender in ranked:
        mine = 0
        found = []
        for queue, place in contender.places:
            for link in contender.links:
                last, before, behind = seen.get((queue, link), (place, 0, 0))
                if last != place:
                    before = behind
                if before > mine:
                    mine = before
                found.append((queue, link, place, before, behind))
        for queue, link, place, before, behind in found:
            seen[queue, link] = place, before, behind if behind > mine else mine + 1
        priorities[number] = min(mine, LAST)
    return priorities
