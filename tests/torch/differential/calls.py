"""Makes the calls of a drawn program through torch.distributed, as a user's program would, on whichever backend."""

from __future__ import annotations

import random
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from programs import Call, Program, Step


@dataclass
class Started:
    """A call under way: its handles, and what to compare once they are done."""

    works: list[Any]
    results: Callable[[], list[Any]]
    futures: list[Any] = field(default_factory=list)


class Caller:
    """One rank's part of one call."""

    def __init__(self, program: Program, call: Call, rank: int, group: Any) -> None:
        self.call, self.rank, self.group = call, rank, group
        self.members = program.groups[call.group]
        self.size = len(self.members)
        self.dtype = getattr(torch, call.dtype)
        self.options = {"group": group, "async_op": call.style != "blocking"}
        self.reduction = getattr(dist.ReduceOp, call.reduction)

    def data(self, part: int = 0, count: int | None = None) -> torch.Tensor:
        """Small whole numbers, so that every order of reducing gives the same bits; other ones on every rank."""
        generator = torch.Generator().manual_seed(self.call.seed + 1000 * self.rank + part)
        low, high = (1, 3) if self.call.reduction == "PRODUCT" else (0, 20)
        numbers = torch.randint(low, high, (self.call.count if count is None else count,), generator=generator)
        return (numbers % 2 if self.dtype == torch.bool else numbers).to(self.dtype)

    def blank(self, count: int | None = None) -> torch.Tensor:
        return torch.ones(self.call.count if count is None else count, dtype=self.dtype)

    def each(self, make: Callable[[int], torch.Tensor]) -> list[torch.Tensor]:
        return [make(part) for part in range(self.size)]

    def start(self) -> Started:
        made = getattr(self, self.call.kind)()
        if isinstance(made, Started):
            return made
        work, results = made
        return Started([] if work is None else [work], lambda: results)

    # --- Collectives: each returns its work, and the tensors that it fills.

    def all_reduce(self) -> Any:
        tensor = self.data()
        return dist.all_reduce(tensor, self.reduction, **self.options), [tensor]

    def all_reduce_coalesced(self) -> Any:
        tensors = [self.data(), self.data(1, 5)]
        done = dist.all_reduce_coalesced(tensors, self.reduction, **self.options)
        return Started([], lambda: tensors, [] if done is None else [done])

    def sparse_all_reduce(self) -> Any:
        rows = random.Random(self.call.seed + self.rank).choices(range(7), k=(self.call.seed + self.rank) % 4)
        values = self.data(count=2 * len(rows)).view(len(rows), 2)
        tensor = torch.sparse_coo_tensor(torch.tensor([rows], dtype=torch.int64), values, (7, 2))
        return dist.all_reduce(tensor, **self.options), [tensor]

    def reduce(self) -> Any:
        tensor = self.data()
        # gloo leaves partial sums on the other ranks.
        results = [tensor] if self.rank == self.call.root else []
        return dist.reduce(tensor, self.call.root, self.reduction, **self.options), results

    def reduce_scatter(self) -> Any:
        output = self.blank()
        return dist.reduce_scatter(output, self.each(self.data), self.reduction, **self.options), [output]

    def reduce_scatter_single(self) -> Any:
        output, whole = self.blank(), torch.cat(self.each(self.data))
        return dist.reduce_scatter_tensor(output, whole, self.reduction, **self.options), [output]

    def broadcast(self) -> Any:
        tensor = self.data()
        return dist.broadcast(tensor, self.call.root, **self.options), [tensor]

    def all_gather(self) -> Any:
        outputs = self.each(lambda _: self.blank())
        return dist.all_gather(outputs, self.data(), **self.options), outputs

    def all_gather_single(self) -> Any:
        output = self.blank(self.size * self.call.count)
        return dist.all_gather_into_tensor(output, self.data(), **self.options), [output]

    def all_gather_object(self) -> Any:
        objects: list[Any] = [None] * self.size
        dist.all_gather_object(objects, "x" * (self.call.count % 1000 + self.rank), group=self.group)
        return None, objects

    def gather(self) -> Any:
        outputs = self.each(lambda _: self.blank()) if self.rank == self.call.root else None
        return dist.gather(self.data(), outputs, self.call.root, **self.options), outputs or []

    def scatter(self) -> Any:
        output, inputs = self.blank(), self.each(self.data) if self.rank == self.call.root else None
        return dist.scatter(output, inputs, self.call.root, **self.options), [output]

    def all_to_all(self) -> Any:
        outputs = self.each(lambda _: self.blank())
        return dist.all_to_all(outputs, self.each(self.data), **self.options), outputs

    def all_to_all_single(self) -> Any:
        output = self.blank(self.size * self.call.count)
        return dist.all_to_all_single(output, torch.cat(self.each(self.data)), **self.options), [output]

    def all_to_all_uneven(self) -> Any:
        chance, own = random.Random(self.call.seed), self.members.index(self.rank)
        counts = [[chance.choice((0, 1, self.call.count)) for _ in self.members] for _ in self.members]
        sent, received = counts[own], [row[own] for row in counts]
        output = self.blank(sum(received))
        return dist.all_to_all_single(output, self.data(count=sum(sent)), received, sent, **self.options), [output]

    def barrier(self) -> Any:
        return dist.barrier(**self.options), []

    def monitored_barrier(self) -> Any:
        dist.monitored_barrier(self.group)
        return None, []

    # --- Sends and receives.

    def messages(self) -> Started:
        """Several between two ranks; unless they block, the receives are posted in another order than the sends."""
        call, blocking = self.call, self.call.style == "blocking"
        if self.rank == call.sender:
            send = dist.send if blocking else dist.isend
            works = [send(self.data(i), call.root, self.group, tag) for i, tag in enumerate(call.tags)]
            return Started([] if blocking else works, list)
        tags = call.tags if blocking else random.Random(call.seed).sample(call.tags, len(call.tags))
        tensors = [self.blank() for _ in tags]
        receive = dist.recv if blocking else dist.irecv
        works = [receive(tensor, call.sender, self.group, tag) for tensor, tag in zip(tensors, tags, strict=True)]
        return Started([] if blocking else works, lambda: tensors)

    def any_source(self) -> Started:
        """All send to one. The tag is this call's alone, since a fast rank's next message must not match."""
        call, tag = self.call, 100 + self.call.seed % 1_000_000
        if self.rank != call.root:
            return Started([dist.isend(self.data(), call.root, self.group, tag)], list)
        tensors = [self.blank() for _ in self.members[1:]]
        sources = [dist.recv(tensor, None, self.group, tag) for tensor in tensors]
        by_source = sorted(zip(sources, tensors, strict=True), key=lambda pair: pair[0])
        return Started([], lambda: [each for pair in by_source for each in pair])

    def ring(self) -> Started:
        own, tensor, tag = self.members.index(self.rank), self.blank(), self.call.tags[0]
        operations = [
            dist.P2POp(dist.isend, self.data(), self.members[(own + 1) % self.size], self.group, tag),
            dist.P2POp(dist.irecv, tensor, self.members[own - 1], self.group, tag),
        ]
        return Started(dist.batch_isend_irecv(operations[:: -1 if self.call.seed % 2 else 1]), lambda: [tensor])


def _attach_future(caller: Caller, started: Started) -> None:
    """Wait for a future in place of the work; what a callback sees is compared too."""
    future, results = started.works.pop().get_future(), started.results
    seen: list[Any] = []

    def callback(done: Any) -> None:
        done.value()
        seen.extend(_digest(each) for each in results())
        if caller.call.style == "chain":
            again = caller.data(1)
            seen.extend(dist.all_reduce(again, caller.reduction, **caller.options).get_future().wait())

    started.futures.append(future if caller.call.style == "future" else future.then(callback))
    started.results = lambda: [*results(), *seen]


def _digest(value: Any) -> str:
    if not isinstance(value, torch.Tensor):
        return str(value)[:40] + str(len(str(value)))
    dense = value.to_dense() if value.is_sparse else value
    numbers = torch.view_as_real(dense) if dense.is_complex() else dense
    # An average is rounded elsewhere by each library, and is a multiple of 1/60 here.
    rounded = (numbers.double() * 600).round().long()
    return f"{value.layout} {value.dtype} {tuple(value.shape)} {zlib.crc32(rounded.numpy().tobytes()):08x}"


def run_step(program: Program, step: Step, rank: int, groups: list[Any]) -> list[list[str]]:
    """Make this rank's calls of a step and wait for them. Returns digests of their results."""
    if step.late == rank:
        time.sleep(0.03)
    under_way = []
    for call in step.calls:
        if rank in program.members(call):
            caller = Caller(program, call, rank, groups[call.group])
            started = caller.start()
            if call.style in ("future", "callback", "chain"):
                _attach_future(caller, started)
            under_way.append((call, started))
    for call, started in under_way[:: -1 if step.reverse_waits else 1]:
        while call.style == "poll" and not started.works[0].is_completed():
            time.sleep(0.0005)
        for handle in (*started.works, *started.futures):
            handle.wait()
    return [[_digest(each) for each in started.results()] for _, started in under_way]
