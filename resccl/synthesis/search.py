"""The search: which schedules are tried, in which order, and when it ends.

1. Greedy trees follow paths of low latency. At small sizes, built-in algorithms compete too.
2. Packed trees follow ForestColl (arXiv 2402.06787): more and more spanning trees for each root, until the busiest link
   is within 1 % of the cut. ReduceScatter runs them backwards, and AllReduce both ways.
3. Refinement removes idle time, with more chunks and with lanes: further connections that let micro-batches overlap.

A link that is faster than one thread block gets several connections.
"""

from __future__ import annotations

import math
import time
from collections.abc import Generator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import find_spec

import numpy as np

from resccl.compiler import built_in, built_in_names, compile
from resccl.errors import LimitError
from resccl.fabric.model import Fabric
from resccl.lang import Algorithm
from resccl.plan import Plan
from resccl.synthesis import greedy, order, packing
from resccl.synthesis.bound import Bound, find_bound, partitions
from resccl.synthesis.flows import Mask
from resccl.synthesis.order import MAX_THREAD_BLOCKS
from resccl.synthesis.shares import Shares
from resccl.synthesis.timing import predict_both
from resccl.synthesis.ways import Integers, find_ways
from theseus_common.collectives import collective_named

COLLECTIVES = ("AllGather", "ReduceScatter", "AllReduce", "Broadcast")
MAX_RANKS = 512
#: The ends of connections between hosts, and the links of all hosts, that are searched in minutes.
MAX_RAILS, MAX_LINKS = 2048, 16384

_MOST_TREES_A_ROOT = 32
_MOST_CHUNKS = 2048
_MOST_EDGES = 1 << 18  # of all trees together, beyond one tree a root
_SMALLEST_CHUNK = 1 << 10
_GAIN = 0.002  # a smaller one is not worth another plan
_CLOSE = 0.01  # so close to what is possible, the search ends
_LANES = (2, 4, 8)
_BATCHES_FOR_LANES = 4  # fewer micro-batches have too little to overlap
_LATENCY_MATTERS = 30  # up to so many times the latency bound
_FEW_STEPS = ("direct", "one_shot", "doubling", "tree")


@dataclass(frozen=True)
class Schedule:
    """A verified plan, its predicted time, and the time that no plan can beat.

    `link_seconds` is the time that its busiest link needs for the data alone: what `seconds` approaches for large
    sizes.
    """

    plan: Plan
    seconds: float
    bound_seconds: float
    link_seconds: float
    bound: Bound


@dataclass(frozen=True)
class _Forest:
    """Trees, how they were made, and the times of their plain plan."""

    via: Integers
    method: str
    table: order.Timetable
    seconds: float
    link_seconds: float


class _OutOfTime(Exception):
    pass


def synthesise(
    fabric: Fabric, collective: str, size_bytes: int, root: int = 0, time_limit: float | None = None
) -> Iterator[Schedule]:
    """Yield verified schedules, each predicted to be faster than the one before. The same arguments give the same ones.

    `size_bytes` is a rank's buffer; for AllGather and ReduceScatter all blocks together. After `time_limit` seconds the
    search ends at its next step, but never before its first schedule. Wrong arguments raise at the call.
    """
    collective = collective_named(collective, COLLECTIVES)
    if not 0 < size_bytes < 1 << 60:
        raise ValueError(f"a collective has 1 byte or more, and less than 2^60; not {size_bytes}")
    if not 0 <= root < fabric.ranks:
        raise ValueError(f"root {root} is not among the ranks 0 to {fabric.ranks - 1}")
    if time_limit is not None and not time_limit >= 0:
        raise ValueError(f"the time limit is 0 seconds or more, not {time_limit}")
    _check_size(fabric)
    if find_spec("scipy") is None:
        raise ImportError("synthesis needs SciPy: pip install 'theseus-ccl[synth]'")
    deadline = math.inf if time_limit is None else time.monotonic() + time_limit
    return _Search(fabric, collective, size_bytes, root if collective == "Broadcast" else 0, deadline).run()


def _check_size(fabric: Fabric) -> None:
    """No time limit cuts the first schedule short, so what would take hours is refused."""

    def check(count: int, limit: int, what: str) -> None:
        if count > limit:
            raise LimitError(f"synthesis handles up to {limit} {what}, not {count}; use the built-in algorithms")

    check(fabric.ranks, MAX_RANKS, "ranks")
    check(sum(len(host.links) + len(host.nics) for host in fabric.hosts), MAX_LINKS, "links")
    if len(fabric.domains) > 1:
        ends = sum(len(host.ranks) if host.own_nics else 1 for host in fabric.hosts) * fabric.rails
        check(ends, MAX_RAILS, "rails of all hosts together")


class _Search:
    def __init__(self, fabric: Fabric, collective: str, size: int, root: int, deadline: float) -> None:
        self.fabric, self.collective, self.size, self.root, self.deadline = fabric, collective, size, root, deadline
        self.ways = find_ways(fabric)
        self.bound = find_bound(fabric, collective, root)
        self.roots = np.ones(fabric.ranks, dtype=np.int64)  # trees of each rank, for k = 1
        if collective == "Broadcast":
            self.roots = (np.arange(fabric.ranks) == root).astype(np.int64)
        self.seconds = math.inf  # of the best schedule
        self.forests: list[_Forest] = []

    def run(self) -> Iterator[Schedule]:
        if self.fabric.ranks == 1:
            plan = compile(Algorithm("copy", self.collective, 1), self.fabric.topology)
            yield Schedule(plan, 0.0, 0.0, 0.0, self.bound)
            return
        with suppress(_OutOfTime):
            small = self.size * self.bound.seconds_per_byte < _LATENCY_MATTERS * self.bound.latency
            yield from self._try_trees(self._greedy_trees(self.roots), "greedy")
            if small:
                yield from self._few_steps()
            yield from self._packed()
            last, fastest = self.forests[-1], min(self.forests, key=lambda forest: forest.seconds)
            for forest in [last] if last is fastest else [last, fastest]:
                yield from self._with_lanes(forest)
                yield from self._with_repeats(forest)

    def _check(self) -> None:
        if self.seconds < math.inf and time.monotonic() > self.deadline:
            raise _OutOfTime

    def _batches(self, chunks: int) -> int:
        return math.ceil(self.size / chunks / self.fabric.message_bytes)

    def _message(self, chunks: int) -> float:
        return self.size / chunks / self._batches(chunks)

    @property
    def _most_chunks(self) -> int:
        return min(_MOST_CHUNKS, _MOST_EDGES // self.fabric.ranks, self.size // _SMALLEST_CHUNK)

    def _try(self, plan: Plan) -> Generator[Schedule, None, tuple[float, float]]:
        """Yield the plan if it is the best so far. Return its seconds, and those of its busiest link."""
        self._check()
        seconds, link_seconds = predict_both(plan, self.fabric, self.size)
        if seconds < self.seconds * (1 - _GAIN):
            plan.verify(any_count=True, slots=2)
            self.seconds = seconds
            yield Schedule(plan, seconds, self.bound.seconds(self.size), link_seconds, self.bound)
        return seconds, link_seconds

    def _plan(self, table: order.Timetable, method: str, lanes: int) -> Plan:
        name = f"{method}(chunks={table.chunks}{f',lanes={lanes}' * (lanes > 1)})"
        return order.to_plan(self.fabric, self.ways, table, lanes, name, self.collective, self.root)

    def _try_trees(self, via: Integers, method: str, repeats: int = 1) -> Iterator[Schedule]:
        message = self._message(repeats * len(via))
        table = order.timetable(self.fabric, self.ways, via, repeats, self.collective, message)
        seconds, link_seconds = yield from self._try(self._plan(table, method, 1))
        self.forests.append(_Forest(via, method, table, seconds, link_seconds))

    def _few_steps(self) -> Iterator[Schedule]:
        """Try one tree for all the data, and the built-in algorithms of few steps, which are no trees."""
        if self.collective == "AllReduce":
            first = (np.arange(self.fabric.ranks) == 0).astype(np.int64)
            yield from self._try_trees(self._greedy_trees(first), "greedy")
        for name, _, collectives in built_in_names():
            all_pairs = name in ("direct", "one_shot")
            if name not in _FEW_STEPS or self.collective not in collectives:
                continue
            if not all_pairs or 2 * self.fabric.ranks <= MAX_THREAD_BLOCKS:
                algorithm = built_in(name, self.collective, self.fabric.topology, self.root)
                plan = compile(algorithm, self.fabric.topology, scheduling="per_connection", verify=False)
                if plan.thread_blocks <= MAX_THREAD_BLOCKS and self._has_routes(plan):
                    yield from self._try(plan)

    def _has_routes(self, plan: Plan) -> bool:
        return self.fabric.network.spines > 0 or all(
            self.fabric.has_route(part["rank"], each["peer"], each["rail"])
            for part in plan.to_dict()["rank_plans"]
            for each in part["connections"]
        )

    def _greedy_trees(self, roots: Integers) -> Integers:
        fabric, ways, owners = self.fabric, self.ways, np.flatnonzero(roots).tolist()
        message = self._message(len(owners))
        delays = ways.message_seconds(message)
        groups = ways.groups
        slowest_first = np.argsort(-delays, kind="stable").tolist()
        connections = []
        for way in slowest_first:
            src, dst, route = int(ways.src[way]), int(ways.dst[way]), ways.routes[way]
            holds = tuple((wire, (message + route.overhead) / fabric.wires[wire].speed) for wire in route.wires)
            entered = [there for here, there in zip(groups[src], groups[dst], strict=True) if here != there]
            connections.append(greedy.Connection(src, dst, holds, float(delays[way]), max(entered, default=-1)))
        via = np.full((len(owners), fabric.ranks), -1, dtype=np.int64)
        tick = max(float(delays.min()) / 4, float(delays.max()) / 64)
        for _, number, chunk in greedy.spread(connections, owners, groups, tick, self._check):
            via[chunk, connections[number].dst] = slowest_first[number]
        return via

    def _packed(self) -> Iterator[Schedule]:
        """Pack k trees a root, for each k that relieves the busiest link by enough."""
        likely = [side for groups in partitions(self.fabric) for side in groups]
        shares = Shares(self.fabric, self.ways, self.roots, self.collective == "AllReduce", likely, self._check)
        least = self.size * self.bound.seconds_per_byte
        close, wanted = least * (1 + _CLOSE), math.inf
        for k in range(1, _MOST_TREES_A_ROOT + 1):
            chunks, wanted = k * int(self.roots.sum()), min(wanted, self.seconds * (1 - _GAIN))
            if wanted < least or (k > 1 and chunks > self._most_chunks):
                return
            found = shares.find(k, least * chunks / self.size, wanted * chunks / self.size)
            if found is not None:
                yield from self._try_trees(self._trees(found[0], k, likely), "trees")
                reached = found[1] * self.size / chunks
                if reached <= close or reached - least < _GAIN * self.seconds:
                    return
                wanted = max((reached + least) / 2, close)  # halving the gap reaches the bound with few plans

    def _trees(self, shares: Integers, k: int, likely: list[Mask]) -> Integers:
        # Taking the hosts in turn uses up all parts of the fabric at one pace.
        turn = [rank for rank in np.argsort(self.fabric.local_rank, kind="stable") if self.roots[rank]]
        roots = np.tile(turn, k)
        via = packing.pack(self.ways, shares, roots, likely, self._check)[np.argsort(roots, kind="stable")]
        return packing.flatten(self.ways, via, self.ways.message_seconds(self._message(len(via))), self._check)

    def _can_gain(self, forest: _Forest) -> bool:
        return max(forest.link_seconds, self.bound.latency) * (1 + _CLOSE) < self.seconds

    def _with_lanes(self, forest: _Forest) -> Iterator[Schedule]:
        before = math.inf
        for lanes in _LANES if self._batches(len(forest.via)) >= _BATCHES_FOR_LANES else ():
            if not self._can_gain(forest):
                return
            plan = self._plan(forest.table, forest.method, lanes)
            if plan.thread_blocks > MAX_THREAD_BLOCKS:
                return
            seconds, _ = yield from self._try(plan)
            if seconds > before * (1 - _CLOSE):
                return
            before = seconds

    def _with_repeats(self, forest: _Forest) -> Iterator[Schedule]:
        """Repeats make fewer and longer micro-batches, and once there is only one, shorter messages."""
        while self._can_gain(forest):
            chunks = forest.table.chunks
            idle = forest.seconds / max(forest.link_seconds, self.bound.latency) - 1
            useful = max(2, min(self._batches(chunks), math.ceil(2 * idle / _CLOSE)))
            factor = min(useful, self._most_chunks // chunks)
            if factor < 2:
                return
            yield from self._try_trees(forest.via, forest.method, factor * chunks // len(forest.via))
            if self.forests[-1].seconds > forest.seconds * (1 - _CLOSE):
                return
            forest = self.forests[-1]
