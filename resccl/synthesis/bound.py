"""What no schedule can beat: the tightest cut of the links, and the latency between the farthest ranks.

AllGather and ReduceScatter: the blocks of all ranks outside a set must enter it. Broadcast: all data must enter every
set without the root. AllReduce: all data must enter every set, and if the ranks fall into P groups, every element
needs 2 (P - 1) messages between groups. GPUs that NVLink joins are taken not to use PCIe between them as well.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from resccl.fabric.host import backwards, components
from resccl.fabric.model import Fabric, Place
from resccl.synthesis.flows import Mask, cuts_below


@dataclass(frozen=True)
class Bound:
    """A collective takes at least `seconds_per_byte` times its size, because of `cut`, and at least `latency`."""

    seconds_per_byte: float
    latency: float
    cut: str

    def seconds(self, size_bytes: float) -> float:
        return max(size_bytes * self.seconds_per_byte, self.latency)


def find_bound(fabric: Fabric, collective: str, root: int = 0) -> Bound:
    """Return the bound of AllGather, ReduceScatter, AllReduce or Broadcast."""
    if fabric.ranks == 1:
        return Bound(0.0, 0.0, "none")
    graph = _Graph(fabric)
    shares = np.full(fabric.ranks, 1 / fabric.ranks)
    if collective in ("Broadcast", "AllReduce"):
        shares = (np.arange(fabric.ranks) == root).astype(np.float64)
    per_byte, inside = graph.tightest_cut(shares)
    cut = f"{'out of' if collective == 'ReduceScatter' else 'into'} {_describe(fabric, inside)}"
    for groups in partitions(fabric) if collective == "AllReduce" else ():
        between = 2 * (len(groups) - 1) / sum(graph.least_into(group) for group in groups)
        if between > per_byte * (1 + 1e-9):
            per_byte, cut = between, f"between {len(groups)} groups such as {_describe(fabric, groups[0])}"
    return Bound(per_byte, graph.farthest([root] if collective == "Broadcast" else list(range(fabric.ranks))), cut)


def partitions(fabric: Fabric) -> list[list[Mask]]:
    """Return the ranks one by one, by their fastest links, by host, domain and leaf: the likely sides of tight cuts."""
    ranks = range(fabric.ranks)
    speeds = {
        (local[a], local[b]): fabric.route(local[a], local[b]).speed
        for host, local in zip(fabric.hosts, fabric.ranks_of_host, strict=True)
        for a, b in host.neighbours
    }
    leaves = [fabric.network.leaf_of_host[host] for host in fabric.host_of_rank]
    joins = [[pair for pair, speed in speeds.items() if speed >= least] for least in {math.inf, *speeds.values()}]
    joins.append([(leaves.index(leaf), rank) for rank, leaf in enumerate(leaves)])
    if fabric.has_nvlink_between_hosts:
        domains = [[rank for host in domain for rank in fabric.ranks_of_host[host]] for domain in fabric.domains]
        joins.append([(domain[0], rank) for domain in domains for rank in domain])
    found = {tuple(map(tuple, components(ranks, pairs))) for pairs in joins}
    return [[np.isin(ranks, group) for group in groups] for groups in sorted(found) if len(groups) > 1]


def _describe(fabric: Fabric, inside: Mask) -> str:
    ranks = np.flatnonzero(inside).tolist()
    hosts = sorted({fabric.host_of_rank[rank] for rank in ranks})
    kind, numbers = "rank", ranks
    if len(ranks) > 1 and sum(len(fabric.ranks_of_host[host]) for host in hosts) == len(ranks):
        kind, numbers = "host", hosts
        leaves = fabric.network.leaf_of_host
        first, rails = leaves[hosts[0]], fabric.network.rails
        if len(hosts) > 1 and tuple(hosts) in fabric.domains:
            return f"the NVLink domain of host {hosts[0]}"
        if len(hosts) > 1 and hosts == [host for host, leaf in enumerate(leaves) if leaf == first]:
            return f"leaf {first}" if rails == 1 else f"leaves {first} to {first + rails - 1}"
    more = f" and {len(numbers) - 4} more" * (len(numbers) > 4)
    return f"{kind}{'s' * (len(numbers) > 1)} {', '.join(map(str, numbers[:4]))}{more}"


class _Graph:
    """The wires that messages between ranks can take. Rank r is node r."""

    def __init__(self, fabric: Fabric) -> None:
        self.ranks = fabric.ranks
        rank_at = {fabric.place_of(rank): rank for rank in range(fabric.ranks)}
        numbers: dict[tuple[Place, str], int] = {}

        def node(place: Place, role: str) -> int:
            if place in rank_at:
                return rank_at[place]
            return numbers.setdefault((place, role if place[0] >= 0 else ""), self.ranks + len(numbers))

        edges = [(node(fabric.wires[w].src, role), node(fabric.wires[w].dst, role), w) for w, role in _usable(fabric)]
        self.tails, self.heads, wires = np.array(edges).T
        self.speeds = np.array([fabric.wires[wire].speed for wire in wires])
        self.latencies = np.array([fabric.wires[wire].latency for wire in wires])
        self.source = self.ranks + len(numbers)

    def tightest_cut(self, shares: NDArray[np.float64]) -> tuple[float, Mask]:
        """Return the largest (shares of the ranks outside a set) / (speed into it), and that set's ranks.

        Newton's method: at the rate that the tightest cut so far allows, a flow that falls short shows a tighter one.
        """
        sinks = np.flatnonzero(shares < 1)
        tails = np.concatenate([self.tails, np.full(self.ranks, self.source)])
        heads = np.concatenate([self.heads, np.arange(self.ranks)])
        inside = np.arange(self.source + 1) == sinks[0]
        worst = self._seconds(inside, shares)
        place = 0
        while place < len(sinks):
            remaining = iter(sinks[place:].tolist())
            edges = tails, heads, np.concatenate([self.speeds, shares / worst])
            side = next(cuts_below((1 - 1e-7) / worst, edges, self.source, remaining), None)
            if side is None:
                break
            place = len(sinks) - len(list(remaining)) - 1
            inside, worst = side, self._seconds(side, shares)
        return worst, inside[: self.ranks]

    def least_into(self, group: Mask) -> float:
        """Return the most that can flow into a group of ranks from all others."""
        merged = np.arange(self.source + 1)
        merged[: self.ranks] = np.where(group, np.argmax(group), self.source)
        tails, heads = merged[self.tails], merged[self.heads]
        sink = int(np.argmax(group))
        most = float(self.speeds[(heads == sink) & (tails != sink)].sum())
        side = next(cuts_below(most, (tails, heads, self.speeds * (tails != heads)), self.source, [sink]), None)
        return most if side is None else float(self.speeds[side[heads] & ~side[tails]].sum())

    def farthest(self, sources: list[int]) -> float:
        """Return the longest of the shortest latencies from these ranks to any rank."""
        from scipy.sparse import csr_array
        from scipy.sparse.csgraph import dijkstra

        ends = self.tails.astype(np.int32), self.heads.astype(np.int32)
        graph = csr_array((self.latencies + 1e-18, ends), shape=(self.source, self.source))  # 0 would be no edge
        return float(dijkstra(graph, indices=sources)[:, : self.ranks].max())

    def _seconds(self, side: Mask, shares: NDArray[np.float64]) -> float:
        entering = side[self.heads] & ~side[self.tails]
        return float(shares[~side[: self.ranks]].sum() / self.speeds[entering].sum())


def _usable(fabric: Fabric) -> list[tuple[int, str]]:
    """Return wires with a role. Where PCIe serves only the NICs, the ways out and in are kept apart by their roles,
    so that no flow turns round at a switch and goes from GPU to GPU.
    """
    found: set[tuple[int, str]] = set()
    for host, ranks in zip(fabric.hosts, fabric.ranks_of_host, strict=True):
        inner = {wire for a, b in host.neighbours for wire in fabric.route(ranks[a], ranks[b]).wires}
        found |= {(wire ^ back, "") for wire in inner for back in (0, 1)}
        if len(fabric.domains) > 1:
            outward = {w for rank in ranks for rail in range(fabric.rails) for w in fabric.wires_to_leaf(rank, rail)}
            apart = not inner & {*outward, *backwards(list(outward))}
            found |= {(wire, "out" * apart) for wire in outward} | {(wire ^ 1, "in" * apart) for wire in outward}
    shared = [host for domain in fabric.domains if len(domain) > 1 for host in domain]
    others = [fabric.wire_to_switch(rank) for host in shared for rank in fabric.ranks_of_host[host]]
    others += map(fabric.trunk_of, range(fabric.network.leaves) if fabric.network.spines else ())
    found |= {(wire ^ back, "") for wire in others for back in (0, 1)}
    return sorted(found)
