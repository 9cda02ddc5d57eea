"""Greedy spreading in time, for small messages: at each instant every idle connection takes the chunk that helps most.

A connection takes the chunk with the fewest copies among those that its source has and its end lacks. One that enters
a group (a host, a leaf) brings only what no rank of the group has or is about to get. The result is deterministic.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple


class Connection(NamedTuple):
    """A chunk takes each (resource, time) of `holds`, and arrives after `delay`. `enters` is a group, or -1."""

    src: int
    dst: int
    holds: tuple[tuple[int, float], ...]
    delay: float
    enters: int = -1


def spread(
    connections: Sequence[Connection],
    owners: Sequence[int],
    groups_of_rank: Sequence[Sequence[int]],
    tick: float = 0.0,
    check: Callable[[], None] = lambda: None,
) -> list[tuple[float, int, int]]:
    """Return (start, connection, chunk) of transfers that bring chunk c from `owners[c]` to every other rank once.

    Earlier connections choose first. Events within one `tick` count as one instant.
    """
    ranks = len(groups_of_rank)
    # Sets of chunks, a bit each.
    held, claimed, by_copies = [0] * ranks, [0] * ranks, [0] * (ranks + 1)
    claimed_by_group: dict[int, int] = defaultdict(int)

    def claim(rank: int, bit: int) -> None:
        claimed[rank] |= bit
        for group in groups_of_rank[rank]:
            claimed_by_group[group] |= bit

    for chunk, owner in enumerate(owners):
        claim(owner, 1 << chunk)
        held[owner] |= 1 << chunk
        by_copies[1] |= 1 << chunk
    busy: dict[int, float] = defaultdict(float)
    not_before = [0.0] * len(connections)
    events: list[tuple[float, int, int]] = []  # time, rank, the chunks that arrive
    found: list[tuple[float, int, int]] = []
    now = 0.0
    while len(found) < len(owners) * (ranks - 1):
        check()
        for number, (src, dst, holds, delay, enters) in enumerate(connections):
            if not_before[number] > now + tick:
                continue
            useful = held[src] & ~claimed[dst] & ~claimed_by_group[enters]
            while useful:
                not_before[number] = max([busy[resource] for resource, _ in holds])
                if not_before[number] > now + tick:
                    break
                copies = next(count for count, chunks in enumerate(by_copies) if chunks & useful)
                bit = (rarest := by_copies[copies] & useful) & -rarest
                useful ^= bit
                by_copies[copies] ^= bit
                by_copies[copies + 1] |= bit
                claim(dst, bit)
                for resource, duration in holds:
                    busy[resource] = max(busy[resource], now) + duration
                for time in {busy[resource] for resource, _ in holds}:
                    heapq.heappush(events, (time, dst, 0))
                heapq.heappush(events, (now + delay, dst, bit))
                found.append((now, number, bit.bit_length() - 1))
        now = max(events[0][0], now + tick) if events else now
        while events and events[0][0] <= now:
            _, rank, bit = heapq.heappop(events)
            held[rank] |= bit
    return found
