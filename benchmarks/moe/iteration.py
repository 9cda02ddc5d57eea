"""One iteration of hybrid.py's job as each rank's list of operations, and its time in the fluid model. Pure.

Two pipeline stages have two hosts each, and a host has two ranks. A stage's four ranks are its data-parallel group. An
expert group has one rank on each host of a stage, so all three kinds of groups cross the network.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import flowsim

HOSTS, RANKS_PER_HOST, STAGE_RANKS = 4, 2, 4
RANKS = HOSTS * RANKS_PER_HOST
DATA_GROUPS = [list(range(first, first + STAGE_RANKS)) for first in range(0, RANKS, STAGE_RANKS)]
EXPERT_GROUPS = [ranks[local::RANKS_PER_HOST] for ranks in DATA_GROUPS for local in range(RANKS_PER_HOST)]
PIPELINE_GROUPS = [[rank, rank + STAGE_RANKS] for rank in range(STAGE_RANKS)]


@dataclass(frozen=True)
class Workload:
    """Sizes are bytes. A stage has one mixture-of-experts layer."""

    micro_batches: int = 4
    tokens: int = 3_000_000  # that a rank dispatches for a micro-batch
    activations: int = 1_000_000  # from stage to stage
    gradients: int = 16_000_000
    forward_seconds: float = 0.04  # of computation; backward takes twice as long


@dataclass(frozen=True)
class Compute:
    """The rank computes."""

    seconds: float


@dataclass(frozen=True)
class AllToAll:
    """In the expert group. `sizes` by sender and receiver."""

    sizes: tuple[tuple[int, ...], ...]


@dataclass(frozen=True)
class Send:
    """To the other stage; the rank does not wait for it before the end of the iteration."""

    size: int


@dataclass(frozen=True)
class Receive:
    """From the other stage. It is posted when the iteration begins, and waited for here."""

    size: int


@dataclass(frozen=True)
class AllReduce:
    """In the data-parallel group."""

    size: int


Operation = Compute | AllToAll | Send | Receive | AllReduce
# The flows that priorities can tell apart, by kind and local rank. Gradients come last: no operation follows them.
_CLASSES: list[tuple[type[Operation], int]] = [(AllToAll, 0), (AllToAll, 1), (Send, 0), (Send, 1)]


def group_of(rank: int, groups: Sequence[list[int]]) -> list[int]:
    """Returns the one that holds `rank`."""
    return next(group for group in groups if rank in group)


def other_in(rank: int, groups: Sequence[list[int]]) -> int:
    """Returns the other rank of a group of two."""
    return sum(group_of(rank, groups)) - rank


def _layer(workload: Workload, micro_batch: int, seconds: float) -> Iterator[Operation]:
    """The router sends 5 of 8 tokens to one of the two ranks, and which one changes."""
    row = tuple(workload.tokens // 8 * eighths for eighths in ((5, 3), (3, 5))[micro_batch % 2])
    dispatch = (row, row)
    yield from (Compute(seconds / 2), AllToAll(dispatch), Compute(seconds / 2))
    yield AllToAll(tuple(zip(*dispatch, strict=True)))


def operations(workload: Workload, rank: int) -> list[Operation]:
    """Returns a rank's part of an iteration, in the order of 1F1B."""
    first_stage = rank < STAGE_RANKS
    send, receive = Send(workload.activations), Receive(workload.activations)
    ahead = 1 if first_stage else 0
    found: list[Operation] = []
    for turn in range(workload.micro_batches + ahead):
        if turn < workload.micro_batches:
            layer = _layer(workload, turn, workload.forward_seconds)
            found += [*layer, send] if first_stage else [receive, *layer]
        if turn >= ahead:
            layer = _layer(workload, turn - ahead, 2 * workload.forward_seconds)
            found += [receive, *layer] if first_stage else [*layer, send]
    return [*found, AllReduce(workload.gradients)]


class _Model:
    """Adds the ranks' operations to a network, each as soon as those that it waits for are there."""

    def __init__(
        self, workload: Workload, capacities: Sequence[float], burst: float, priorities: Sequence[int]
    ) -> None:
        self.network = flowsim.Network()
        self._capacities, self._burst = capacities, burst
        self._priority = dict(zip(_CLASSES, priorities, strict=True))
        self._out = [self.network.add_link(capacity) for capacity in capacities]
        self._in = [self.network.add_link(capacity) for capacity in capacities]
        self._left = [operations(workload, rank) for rank in range(RANKS)]
        self._last: list[list[int]] = [[] for _ in range(RANKS)]  # what a rank's next operation waits for
        self._arriving: list[list[int]] = [[] for _ in range(RANKS)]
        self._newest: dict[tuple[int, int], list[int]] = {}  # flows between two ranks keep their order
        while any(self._left):
            for rank in range(RANKS):
                if self._left[rank]:
                    self._add(rank, self._left[rank][0])

    def _flow(self, kind: type[Operation], sender: int, receiver: int, size: float, after: Sequence[int]) -> int:
        source, target = sender // RANKS_PER_HOST, receiver // RANKS_PER_HOST
        if kind is AllToAll:  # it follows a computation, during which the NICs have saved up a burst
            size -= min(size, self._burst * min(self._capacities[source], self._capacities[target]) / RANKS_PER_HOST)
        after = sorted({*after, *self._newest.get((sender, receiver), [])})
        priority = self._priority.get((kind, sender % RANKS_PER_HOST), len(_CLASSES))
        flow = flowsim.Flow([self._out[source], self._in[target]], size, priority, after=after)
        self._newest[sender, receiver] = [self.network.add(flow)]
        return self._newest[sender, receiver][0]

    def _end(self, ranks: Sequence[int], activities: list[int]) -> None:
        for rank in ranks:
            self._last[rank] = activities
            del self._left[rank][0]

    def _add(self, rank: int, operation: Operation) -> None:
        last = self._last[rank]
        match operation:
            case Compute(seconds):
                self._end([rank], [self.network.add(flowsim.Task(seconds, after=last))])
            case Send(size):
                peer = other_in(rank, PIPELINE_GROUPS)
                self._arriving[peer].append(self._flow(Send, rank, peer, size, last))
                self._end([rank], last)
            case Receive() if self._arriving[rank]:
                self._end([rank], [*last, self._arriving[rank].pop(0)])
            case AllToAll(sizes) if self._all_at(pair := group_of(rank, EXPERT_GROUPS), operation):
                # At best a rank waits only for what it receives, and its own message leaves in the background.
                flows = [
                    self._flow(AllToAll, pair[i], pair[1 - i], sizes[i][1 - i], self._last[pair[i]]) for i in (0, 1)
                ]
                for member, incoming in zip(pair, reversed(flows), strict=True):
                    self._end([member], [*self._last[member], incoming])
            case AllReduce(size) if self._all_at(group := group_of(rank, DATA_GROUPS), operation):
                # At best each of two hosts sends the data once: half of it to be reduced, and half of the result.
                after = [activity for member in group for activity in self._last[member]]
                self._end(group, [self._flow(AllReduce, group[i], group[-1 - i], size, after) for i in (0, -1)])

    def _all_at(self, group: Sequence[int], operation: Operation) -> bool:
        return all(self._left[member][:1] == [operation] for member in group)


def best_seconds(workload: Workload, capacities: Sequence[float], burst: float = 0.0) -> float:
    """Returns the time of an iteration under the best plans, which use a host's NICs like one link, and under the best
    priorities between the flows of a host. These let one of its ranks compute while the other communicates.

    capacities: by host, the bytes of payload that its NICs together carry in a second
    burst: the seconds of traffic that an idle NIC may pass at once
    """
    orders = itertools.product(range(len(_CLASSES)), repeat=len(_CLASSES))
    models = (_Model(workload, capacities, burst, priorities) for priorities in orders)
    return min(float(model.network.run().finish.max()) for model in models)
