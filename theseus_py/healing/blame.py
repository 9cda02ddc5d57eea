"""Finds the NICs that explain the flow rates of one time window.

If all NICs have their full capacity and share it fairly, every backlogged flow has a bottleneck: a saturated NIC at one
of its ends, where no other flow gets more. A flow without a bottleneck implies a degraded NIC at one of its ends. The
blame goes to the smallest set of NICs that covers all such flows. Rails are independent and are analysed separately.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

# A NIC counts as saturated from this load on. The rest is headers, other traffic and window boundaries.
FULL = 0.85
# A flow is evidence about its NICs if it was backlogged for this fraction of the window.
BUSY = 0.5
# TCP is not perfectly fair: at a saturated NIC, a flow may get this fraction of another's rate without a fault.
FAIR = 0.35
# The search is exact up to this many NICs per rail. Beyond that it is greedy by the number of unexplained flows.
_MAX_EXACT = 4


class Flow(NamedTuple):
    """From one host to another over one rail."""

    src: int
    dst: int
    rail: int


class Observation(NamedTuple):
    """A flow's bytes per second while backlogged, and the fraction of a window of `seconds` that it was backlogged.

    `avoided`: failover sent some of its data over another rail.
    """

    goodput: float
    backlogged: float
    seconds: float = 0.02
    avoided: bool = False


Nic = tuple[int, int]  # host, rail
Direction = NDArray[np.float64]  # [0 out, 1 in][host][rail]


@dataclass(frozen=True)
class Window:
    """The evidence of one window, as fractions of capacity by direction, host and rail."""

    busy: Direction  # the longest backlog of a flow, as a fraction of the window; 0: no evidence
    at_least: Direction  # the NIC's speed if its flows were backlogged one after another
    at_most: Direction  # its speed if they were all backlogged at once
    moved: Direction  # the bytes moved while backlogged, averaged over the whole window
    avoided: frozenset[Nic]  # ends of flows that failover avoids, whose low backlog is no evidence
    unexplained: tuple[Flow, ...]
    blamed: frozenset[Nic]
    tied: frozenset[Nic]  # NICs that explain the flows equally well


def capacity_evidence(flows: Mapping[Flow, Observation], hosts: int, rails: int) -> tuple[Direction, ...]:
    """Returns the bytes per second moved while backlogged, and the sum and maximum of the backlog fractions."""
    moved, together, longest = (np.zeros((2, hosts, rails)) for _ in range(3))
    for (src, dst, rail), (goodput, backlogged, *_) in flows.items():
        share = min(max(backlogged, 0.0), 1.0)
        for nic in _ends(Flow(src, dst, rail)):
            moved[nic] += max(goodput, 0.0) * share
            together[nic] += share
            longest[nic] = max(longest[nic], share)
    return moved, together, longest


def look(flows: Mapping[Flow, Observation], capacity: NDArray[np.float64], full: float = FULL) -> Window:
    """Blames NICs for the flows of a window.

    `capacity` is in bytes per second, hosts x rails (0: unknown). `full` is the fraction that counts as saturated.
    """
    hosts, rails = capacity.shape
    moved, together, longest = capacity_evidence(flows, hosts, rails)
    speed = np.divide(moved, capacity, out=np.ones_like(moved), where=capacity > 0)
    at_least = np.divide(speed, np.minimum(together, 1.0), out=np.zeros_like(speed), where=together > 0)
    at_most = np.divide(speed, longest, out=np.zeros_like(speed), where=longest > 0)
    at: dict[tuple[int, int, int], list[Observation]] = {}
    for flow, seen in flows.items():
        for nic in _ends(flow):
            at.setdefault(nic, []).append(seen)

    def explains(nic: tuple[int, int, int], seen: Observation) -> bool:
        # The load during this flow's backlog, assuming that all backlogs began together.
        meanwhile = sum(other.goodput * min(1.0, other.backlogged / seen.backlogged) for other in at[nic])
        is_full = capacity[nic[1:]] == 0 or meanwhile >= full * capacity[nic[1:]]
        return bool(is_full and seen.goodput >= FAIR * max(other.goodput for other in at[nic]))

    unexplained = tuple(
        flow
        for flow, seen in sorted(flows.items())
        if seen.backlogged >= BUSY and not any(explains(nic, seen) for nic in _ends(flow))
    )
    blamed: set[Nic] = set()
    tied: set[Nic] = set()
    for rail in sorted({flow.rail for flow in unexplained}):
        sure, unsure = cover({(flow.src, flow.dst) for flow in unexplained if flow.rail == rail})
        blamed |= {(host, rail) for host in sure}
        tied |= {(host, rail) for host in unsure}
    avoided = frozenset(nic[1:] for flow, seen in flows.items() if seen.avoided for nic in _ends(flow))
    return Window(longest, at_least, at_most, speed, avoided, unexplained, frozenset(blamed), frozenset(tied))


def _ends(flow: Flow) -> tuple[tuple[int, int, int], tuple[int, int, int]]:
    return (0, flow.src, flow.rail), (1, flow.dst, flow.rail)


def cover(pairs: Iterable[tuple[int, int]]) -> tuple[frozenset[int], frozenset[int]]:
    """Returns the hosts that are in every minimum vertex cover of the pairs, and those that are in only some."""
    edges = sorted({(min(pair), max(pair)) for pair in pairs})
    for size in range(_MAX_EXACT + 1):
        found = set(_covers(edges, size))
        if found:
            sure = frozenset.intersection(*found)
            return sure, frozenset.union(*found) - sure
    return _greedy(edges), frozenset()


def _covers(edges: list[tuple[int, int]], size: int) -> Iterable[frozenset[int]]:
    if not edges:
        yield frozenset()
    elif size > 0:
        for host in edges[0]:
            for rest in _covers([edge for edge in edges if host not in edge], size - 1):
                yield rest | {host}


def _greedy(edges: list[tuple[int, int]]) -> frozenset[int]:
    chosen: set[int] = set()
    while edges:
        ends = [host for edge in edges for host in edge]
        most = max(sorted(set(ends)), key=ends.count)
        chosen.add(most)
        edges = [edge for edge in edges if most not in edge]
    return frozenset(chosen)
