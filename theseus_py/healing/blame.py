"""Finds the NICs that explain the flow rates of one time window.

If all NICs have their full capacity and share it fairly, every backlogged flow has a bottleneck: a saturated NIC at one
of its ends, where no other flow gets more. A flow without a bottleneck implies a degraded NIC at one of its ends. The
blame goes to the smallest set of NICs that covers all such flows. NICs that no such flows connect are analysed
separately.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

# A NIC counts as saturated from this load on. The rest is headers, other traffic and window boundaries.
FULL = 0.85
# A flow is evidence about its NICs if it was backlogged for this fraction of the window, or of its bursts.
BUSY = 0.5
# TCP is not perfectly fair: at a saturated NIC, a flow may get this fraction of another's rate without a fault.
FAIR = 0.35
# The search is exact up to this many NICs per component. Beyond that it is greedy by the number of unexplained flows.
_MAX_EXACT = 4
# If more flows than this are unexplained, only the slowest count.
_MAX_UNEXPLAINED = 512
# This many verified flows confirm the blame on a NIC that has unverified ones too.
_CONFIRMING_FLOWS = 2
# A NIC is credited with at most this multiple of what it carried, because token buckets let bursts through.
_BURST = 1.25

Nic = tuple[int, int]  # host, rail
Direction = NDArray[np.float64]  # [0 out, 1 in][host][rail]
Vector = NDArray[np.float64]
Indices = NDArray[np.int64]
# For flows of which one end is known to be healthy, the other end; None if both are.
Culprits = Mapping[tuple[int, int], int | None]


class Flow(NamedTuple):
    """From one host to another over one rail."""

    src: int
    dst: int
    rail: int


class CrossFlow(NamedTuple):
    """From NIC `rail` of one host to a NIC with another number of another host."""

    src: int
    dst: int
    rail: int
    dst_rail: int


AnyFlow = Flow | CrossFlow


def flow_between(source: Nic, destination: Nic) -> AnyFlow:
    """Returns the flow from one NIC to another."""
    same = source[1] == destination[1]
    hosts = source[0], destination[0]
    return Flow(*hosts, source[1]) if same else CrossFlow(*hosts, source[1], destination[1])


def ends_of(flow: tuple[int, ...]) -> tuple[Nic, Nic]:
    """The inverse of `flow_between`."""
    return (flow[0], flow[2]), (flow[1], flow[-1])


class Observation(NamedTuple):
    """A flow's bytes per second while backlogged, and the fraction of a window of `seconds` that it was backlogged.

    `avoided`: failover sent some of its data over another rail.
    """

    goodput: float
    backlogged: float
    seconds: float = 0.02
    avoided: bool = False


class Flows(NamedTuple):
    """Observations as columns, whose NICs are numbered host * rails + rail. `load`: see `bottleneck_load`."""

    src: Indices
    dst: Indices
    goodput: Vector
    backlogged: Vector
    avoided: NDArray[np.bool_]
    load: Vector


@dataclass(frozen=True)
class Window:
    """The evidence of one window, as fractions of capacity by direction, host and rail."""

    busy: Direction  # the longest backlog of a flow, as a fraction of the window; 0: no evidence
    at_least: Direction  # the NIC's speed if its flows were backlogged one after another
    at_most: Direction  # its speed if they were all backlogged at once
    moved: Direction  # the bytes moved while backlogged, averaged over the whole window
    avoided: frozenset[Nic] = frozenset()  # ends of flows that failover avoids, whose low backlog is no evidence
    pairs: Sequence[tuple[int, int]] = ()  # the unexplained flows, by the indices of their NICs
    # For each of them: its rate, and whether another flow of its source, and of its destination, was much faster.
    details: Sequence[tuple[float, bool, bool]] = ()
    blamed: frozenset[Nic] = frozenset()
    tied: frozenset[Nic] = frozenset()  # NICs that explain the flows equally well
    rivals: Mapping[Nic, frozenset[Nic]] = field(default_factory=dict)  # for each tied NIC, all NICs of its tie
    ways: Mapping[Nic, set[int]] = field(default_factory=dict)  # the directions with unexplained flows
    # Blamed or tied NICs whose flows may yet be explained by other traffic to their destinations.
    unverified: frozenset[Nic] = frozenset()
    questions: tuple[Nic, ...] = ()  # the destinations whose traffic decides that, the most telling first

    def speed(self, nic: Nic, way: int, *, at_once: bool = False) -> float:
        """Returns a lower bound on a NIC's speed in one direction. `at_once`: its flows are taken to overlap."""
        return min(float((self.at_most if at_once else self.at_least)[way][nic]), _BURST * float(self.moved[way][nic]))

    @property
    def unexplained(self) -> tuple[AnyFlow, ...]:
        rails = self.busy.shape[2]
        return tuple(flow_between(divmod(src, rails), divmod(dst, rails)) for src, dst in self.pairs)


def totals(nic: Indices, goodput: Vector, backlogged: Vector, size: int) -> Vector:
    """Returns, by NIC, the bytes per second moved while backlogged, and the sum and maximum of backlog fractions."""
    sums = np.zeros((3, size))
    sums[0] = np.bincount(nic, goodput * backlogged, size)
    sums[1] = np.bincount(nic, backlogged, size)
    np.maximum.at(sums[2], nic, backlogged)
    return sums


def bottleneck_load(nic: Indices, goodput: Vector, backlogged: Vector) -> Vector:
    """Returns the bytes per second of each flow's NIC during the flow's backlog, if all backlogs began together.

    It is 0 for a flow that got much less than another flow of the NIC, since that NIC is not its bottleneck.
    """
    if np.count_nonzero(np.bincount(nic)) == len(nic):  # as in a ring
        return goodput * (backlogged > 0)
    order = (2.0 * nic + backlogged).argsort()
    nic, goodput, backlogged = nic[order], goodput[order], backlogged[order]
    is_first = np.concatenate(([True], nic[1:] != nic[:-1]))
    starts, group = is_first.nonzero()[0], is_first.cumsum() - 1

    def up_to(values: Vector) -> Vector:
        sums: Vector = values.cumsum()
        before: Vector = (sums - values)[starts][group]
        return sums - before

    # Flows with a shorter backlog count in proportion, and the others in full.
    shorter = up_to(goodput * backlogged) / np.maximum(backlogged, 1e-9)
    longer = np.add.reduceat(goodput, starts)[group] - up_to(goodput)
    is_fair = goodput >= FAIR * np.maximum.reduceat(goodput, starts)[group]
    load = np.empty(len(nic))
    load[order] = (shorter + longer) * is_fair
    return load


def look(flows: Mapping[Flow, Observation], capacity: NDArray[np.float64], full: float = FULL) -> Window:
    """Blames NICs for the flows of a window, all of which are known.

    `capacity` is in bytes per second, hosts x rails (0: unknown). `full` is the fraction that counts as saturated.
    """
    rails = capacity.shape[1]
    ends = np.array([ends_of(flow) for flow in sorted(flows)], dtype=np.int64).reshape(-1, 2, 2)
    src, dst = (ends[:, :, 0] * rails + ends[:, :, 1]).T
    seen = np.array([Observation(*flows[flow]) for flow in sorted(flows)], dtype=np.float64).reshape(-1, 4)
    goodput, backlogged = np.maximum(seen[:, 0], 0), np.clip(seen[:, 1], 0, 1)
    table = Flows(src, dst, goodput, backlogged, seen[:, 3] > 0, bottleneck_load(src, goodput, backlogged))
    sent = totals(src, goodput, backlogged, capacity.size)
    return blame(sent, table, capacity, full, np.ones(capacity.size, dtype=np.bool_))


def blame(
    sent: Vector,
    flows: Flows,
    capacity: NDArray[np.float64],
    full: float,
    whole: NDArray[np.bool_],
    culprits: Culprits | None = None,
    length: float = 1.0,
) -> Window:
    """Blames NICs for the flows that their senders could not explain.

    `sent` has the `totals` of all that each NIC sent. `whole` marks the NICs of which `flows` has all incoming flows.
    `length` is the longest that a NIC can have been busy, in the unit of the backlogs.
    """
    rails, limit = capacity.shape[1], full * capacity.ravel()
    received = totals(flows.dst, flows.goodput, flows.backlogged, capacity.size)
    moved, together, longest = np.stack((sent, received), axis=1).reshape(3, 2, *capacity.shape)
    speed = np.divide(moved, capacity, out=np.ones_like(moved), where=capacity > 0)
    at_least = np.divide(speed, np.minimum(together, length), out=np.zeros_like(speed), where=together > 0)
    at_most = np.divide(speed, longest, out=np.zeros_like(speed), where=longest > 0)
    avoided_ends = np.concatenate((flows.src[flows.avoided], flows.dst[flows.avoided]))
    avoided = frozenset(divmod(nic, rails) for nic in set(avoided_ends.tolist()))

    is_open = (flows.backlogged >= BUSY) & (flows.load < limit[flows.src])
    if not is_open.any():
        return Window(longest, at_least, at_most, speed, avoided)
    incoming = bottleneck_load(flows.dst, flows.goodput, flows.backlogged)
    rows = np.flatnonzero(is_open & (incoming < limit[flows.dst]))
    if len(rows) > _MAX_UNEXPLAINED:
        rows = rows[np.argsort(flows.load[rows])[:_MAX_UNEXPLAINED]]
    pairs = list(zip(flows.src[rows].tolist(), flows.dst[rows].tolist(), strict=True))
    rates = flows.goodput[rows] / np.maximum(capacity.ravel()[flows.src[rows]], 1e-9)
    outrun = (((load[rows] == 0) & (rates > 0)).tolist() for load in (flows.load, incoming))
    sure, ties = cover_components(pairs, culprits)
    ways: dict[Nic, set[int]] = {}
    partners: dict[int, list[int]] = {nic: [] for nic in (*sure, *ties)}  # the destinations of each one's flows
    for src, dst in pairs:
        if src in partners:
            partners[src].append(dst)
        if dst in partners:
            partners[dst].append(dst)
    for nic, dsts in partners.items():
        ways[divmod(nic, rails)] = {int(dst == nic) for dst in set(dsts)}
    unverified = [
        nic
        for nic, dsts in partners.items()
        if whole[dsts].sum() < min(len(dsts), _CONFIRMING_FLOWS) or (nic in dsts and not whole[nic])
    ]
    # Destinations that are already watched come before others, so that the questions stay until they are answered.
    questions = [
        dst
        for nic in sorted(partners, key=lambda nic: -len(partners[nic]))
        for dst in sorted(set(partners[nic]), key=lambda dst: (dst != nic, not whole[dst], dst))[
            : _CONFIRMING_FLOWS + 1
        ]
    ]

    def named(nics: Iterable[int]) -> frozenset[Nic]:
        return frozenset(divmod(nic, rails) for nic in nics)

    return Window(
        *(longest, at_least, at_most, speed, avoided),
        pairs=pairs,
        details=list(zip(rates.tolist(), *outrun, strict=True)),
        blamed=named(sure),
        tied=named(ties),
        rivals={divmod(nic, rails): named(tie) for nic, tie in ties.items()},
        ways=ways,
        unverified=named(unverified),
        questions=tuple(divmod(nic, rails) for nic in dict.fromkeys(questions)),
    )


def cover_components(
    pairs: list[tuple[int, int]], culprits: Culprits | None = None
) -> tuple[set[int], dict[int, frozenset[int]]]:
    """Covers each connected component. Returns the NICs in every minimum cover, and the tie of each other one."""
    if culprits:
        shown = {nic for pair in pairs if (nic := culprits.get(pair)) is not None}
        pairs = [pair for pair in pairs if pair not in culprits] + [(nic, nic) for nic in sorted(shown)]
    common = set(pairs[0]).intersection(*pairs) if pairs else set()
    if len(common) == 1:  # the usual case, and the one with the most flows
        return common, {}
    parent: dict[int, int] = {}

    def root(nic: int) -> int:
        while (above := parent.setdefault(nic, nic)) != nic:
            parent[nic] = parent[above]
            nic = above
        return nic

    for src, dst in pairs:
        parent[root(src)] = root(dst)
    components: dict[int, list[tuple[int, int]]] = {}
    for pair in pairs:
        components.setdefault(root(pair[0]), []).append(pair)
    sure: set[int] = set()
    ties: dict[int, frozenset[int]] = {}
    for component in components.values():
        certain, tie = cover(component)
        sure |= certain
        ties |= dict.fromkeys(tie, tie)
    return sure, ties


def cover(pairs: Iterable[tuple[int, int]]) -> tuple[frozenset[int], frozenset[int]]:
    """Returns the vertices that are in every minimum vertex cover of the pairs, and those that are in only some."""
    edges = sorted({(a, b) if a < b else (b, a) for a, b in pairs})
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
        for vertex in edges[0]:
            for rest in _covers([edge for edge in edges if vertex not in edge], size - 1):
                yield rest | {vertex}


def _greedy(edges: list[tuple[int, int]]) -> frozenset[int]:
    neighbours: dict[int, set[int]] = {}
    for a, b in edges:
        neighbours.setdefault(a, set()).add(b)
        neighbours.setdefault(b, set()).add(a)
    degrees = Counter({vertex: len(others) for vertex, others in neighbours.items()})
    chosen: set[int] = set()
    while degrees[most := max(degrees, key=degrees.__getitem__)] > 0:
        chosen.add(most)
        degrees[most] = 0
        degrees.subtract(neighbours[most] - chosen)
    return frozenset(chosen)
