"""Makes the calls of a drawn program through torch.distributed, as a user's program would, on whichever backend."""

from __future__ import annotations

import ctypes
import json
import os
import random
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from memory import Memory, numbers
from programs import Call, Program, Step


@dataclass
class Started:
    """A call under way: its handles, and what to compare once they are done."""

    works: list[Any]
    results: Callable[[], list[Any]]
    futures: list[Any] = field(default_factory=list)


class Caller:
    """One rank's part of one call, the `index`th of its step."""

    def __init__(self, program: Program, call: Call, index: int, rank: int, group: Any, *, control: bool) -> None:
        self.call, self.rank, self.group = call, rank, group
        self.members = program.groups[call.group]
        self.size = len(self.members)
        self.options = {"group": group, "async_op": call.style != "blocking"}
        self.reduction = getattr(dist.ReduceOp, call.reduction)
        self.memory = Memory(call, index, self.members.index(rank), self.size, control=control)

    def part(self, count: int | None = None) -> torch.Tensor:
        return self.memory.tensor(self.call.count if count is None else count)

    def whole(self) -> torch.Tensor:
        return self.memory.tensor(self.size * self.call.count)

    def parts(self, number: int | None = None) -> list[torch.Tensor]:
        return [self.part() for _ in range(self.size if number is None else number)]

    def start(self) -> Started:
        made = getattr(self, self.call.kind)()
        if isinstance(made, Started):
            return made
        work, outputs = made
        return Started([] if work is None else [work], lambda: self.memory.results(outputs))

    def _as_drawn(self, work: Any) -> Any:
        """For a call that has no blocking form."""
        if self.call.style != "blocking":
            return work
        work.wait()
        return None

    def _managed(self, function: Callable[..., Any], arguments: list[tuple[Any, ...]]) -> Any:
        """Calls that torch coalesces into one. The first argument of each is its output."""
        with dist._coalescing_manager(self.group, async_ops=True) as manager:
            for each in arguments:
                function(*each, group=self.group)
        return self._as_drawn(manager), [each[0] for each in arguments]

    # --- Collectives: each returns its work, and the tensors that it fills, in their order.

    def all_reduce(self) -> Any:
        tensor = self.part()
        return dist.all_reduce(tensor, self.reduction, **self.options), [tensor]

    def all_reduce_list(self) -> Any:
        tensors, options = self.parts(2), dist.AllreduceOptions()
        options.reduceOp = self.reduction
        return self._as_drawn(self.group.allreduce(tensors, options)), tensors

    def all_reduce_coalesced(self) -> Any:
        tensors = [self.part(), self.part(5), self.part()]
        return dist.all_reduce_coalesced(tensors, self.reduction, **self.options), tensors

    def managed_all_reduce(self) -> Any:
        return self._managed(dist.all_reduce, [(tensor, self.reduction) for tensor in self.parts(3)])

    def sparse_all_reduce(self) -> Any:
        rows = random.Random(self.call.seed + self.rank).choices(range(7), k=(self.call.seed + self.rank) % 4)
        values = numbers(self.call, self.call.seed + self.rank, 2 * len(rows)).view(len(rows), 2)
        tensor = torch.sparse_coo_tensor(torch.tensor([rows], dtype=torch.int64), values, (7, 2))
        return dist.all_reduce(tensor, **self.options), [tensor]

    def reduce(self) -> Any:
        tensor = self.part()
        # gloo leaves partial sums on the other ranks.
        results = [tensor] if self.rank == self.call.root else []
        return dist.reduce(tensor, self.call.root, self.reduction, **self.options), results

    def reduce_scatter(self) -> Any:
        output = self.part()
        return dist.reduce_scatter(output, self.parts(), self.reduction, **self.options), [output]

    def reduce_scatter_single(self) -> Any:
        output, whole = self.part(), self.whole()
        return dist.reduce_scatter_tensor(output, whole, self.reduction, **self.options), [output]

    def managed_reduce_scatter(self) -> Any:
        return self._managed(
            dist.reduce_scatter_tensor, [(self.part(), self.whole(), self.reduction) for _ in range(2)]
        )

    def broadcast(self) -> Any:
        tensor = self.part()
        return dist.broadcast(tensor, self.call.root, **self.options), [tensor]

    def broadcast_list(self) -> Any:
        tensors, options = self.parts(3), dist.BroadcastOptions()
        options.rootRank, options.rootTensor = self.members.index(self.call.root), self.call.seed % 3
        return self._as_drawn(self.group.broadcast(tensors, options)), tensors

    def all_gather(self) -> Any:
        outputs = self.parts()
        return dist.all_gather(outputs, self.part(), **self.options), outputs

    def all_gather_single(self) -> Any:
        output = self.whole()
        return dist.all_gather_into_tensor(output, self.part(), **self.options), [output]

    def all_gather_coalesced(self) -> Any:
        by_input = [self.parts(), self.parts()]
        by_rank = [list(each) for each in zip(*by_input, strict=True)]
        return dist.all_gather_coalesced(by_rank, self.parts(2), **self.options), [*by_input[0], *by_input[1]]

    def managed_all_gather(self) -> Any:
        return self._managed(dist.all_gather_into_tensor, [(self.whole(), self.part()) for _ in range(2)])

    def all_gather_object(self) -> Any:
        objects: list[Any] = [None] * self.size
        dist.all_gather_object(objects, "x" * (self.call.count % 1000 + self.rank), group=self.group)
        return None, objects

    def gather(self) -> Any:
        outputs = self.parts() if self.rank == self.call.root else None
        return dist.gather(self.part(), outputs, self.call.root, **self.options), outputs or []

    def scatter(self) -> Any:
        output, inputs = self.part(), self.parts() if self.rank == self.call.root else None
        return dist.scatter(output, inputs, self.call.root, **self.options), [output]

    def all_to_all(self) -> Any:
        outputs = self.parts()
        return dist.all_to_all(outputs, self.parts(), **self.options), outputs

    def all_to_all_single(self) -> Any:
        output = self.whole()
        return dist.all_to_all_single(output, self.whole(), **self.options), [output]

    def all_to_all_uneven(self) -> Any:
        chance, own = random.Random(self.call.seed), self.members.index(self.rank)
        counts = [[chance.choice((0, 1, self.call.count)) for _ in self.members] for _ in self.members]
        sent, received = counts[own], [row[own] for row in counts]
        output = self.part(sum(received))
        return dist.all_to_all_single(output, self.part(sum(sent)), received, sent, **self.options), [output]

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
            works = [send(self.part(), call.root, self.group, tag) for tag in call.tags]
            return Started([] if blocking else works, list)
        tags = call.tags if blocking else random.Random(call.seed).sample(call.tags, len(call.tags))
        tensors = [self.part() for _ in tags]
        receive = dist.recv if blocking else dist.irecv
        works = [receive(tensor, call.sender, self.group, tag) for tensor, tag in zip(tensors, tags, strict=True)]
        return Started([] if blocking else works, lambda: tensors)

    def any_source(self) -> Started:
        """All send to one. The tag is this call's alone, since a fast rank's next message must not match."""
        call, tag = self.call, 100 + self.call.seed % 1_000_000
        if self.rank != call.root:
            return Started([dist.isend(self.part(), call.root, self.group, tag)], list)
        tensors = [self.part() for _ in self.members[1:]]
        sources = [dist.recv(tensor, None, self.group, tag) for tensor in tensors]
        by_source = sorted(zip(sources, tensors, strict=True), key=lambda pair: pair[0])
        return Started([], lambda: [each for pair in by_source for each in pair])

    def ring(self) -> Started:
        own, tensor, tag = self.members.index(self.rank), self.part(), self.call.tags[0]
        operations = [
            dist.P2POp(dist.isend, self.part(), self.members[(own + 1) % self.size], self.group, tag),
            dist.P2POp(dist.irecv, tensor, self.members[own - 1], self.group, tag),
        ]
        return Started(dist.batch_isend_irecv(operations[:: -1 if self.call.seed % 2 else 1]), lambda: [tensor])


def _attach_future(caller: Caller, started: Started) -> None:
    """Wait for a future in place of the work; what a callback sees is compared too."""
    future, results = started.works.pop().get_future(), started.results
    seen: list[Any] = []

    def callback(done: Any) -> None:
        done.value()
        seen.extend(_digest(caller.call, each) for each in results())
        if caller.call.style == "chain":
            again = numbers(caller.call, caller.rank, caller.call.count)
            seen.extend(dist.all_reduce(again, caller.reduction, **caller.options).get_future().wait())

    started.futures.append(future if caller.call.style == "future" else future.then(callback))
    started.results = lambda: [*results(), *seen]


def _digest(call: Call, value: Any) -> str:
    if not isinstance(value, torch.Tensor):
        return f"{str(value)[:40]} {zlib.crc32(str(value).encode()):08x}"
    dense = value.to_dense() if value.is_sparse else value
    if call.reduction == "AVG":
        dense = (dense.double() * 600).round().long()  # each library rounds elsewhere; it is a multiple of 1/60 here
    # Not through numpy(), after which the storage could not be resized. All results are contiguous.
    checksum = zlib.crc32(ctypes.string_at(dense.data_ptr(), dense.nbytes))
    return f"{value.layout} {value.dtype} {tuple(value.shape)} {checksum:08x}"


def _in_child(task: Callable[[], Any], meanwhile: Callable[[], None] = lambda: None) -> Any:
    """Fork, run `meanwhile` in the parent, and then return what `task` gives in the child."""
    go, answers = os.pipe(), os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.read(go[0], 1)
            os.write(answers[1], json.dumps(task()).encode())
        finally:
            os._exit(0)
    meanwhile()
    os.write(go[1], b"g")
    for descriptor in (*go, answers[1]):
        os.close(descriptor)
    with os.fdopen(answers[0]) as answer:
        text = answer.read()
    os.waitpid(child, 0)
    return json.loads(text)


def _finish(caller: Caller, started: Started, *, keeps_results: bool) -> None:
    """Wait for a call, and at once overwrite its memory: its peers must not need that any more."""
    while caller.call.style == "poll" and not started.works[0].is_completed():
        time.sleep(0.0005)
    for handle in (*started.works, *started.futures):
        handle.wait()
    if not keeps_results:
        copies = [each.clone() if isinstance(each, torch.Tensor) else each for each in started.results()]
        started.results = lambda: copies
    caller.memory.overwrite(spared=started.results())


def run_step(program: Program, step: Step, rank: int, groups: list[Any], *, control: bool) -> list[list[str]]:
    """Make this rank's calls of a step and wait for them. Returns digests of their results. `control`: on gloo."""
    if step.late == rank:
        time.sleep(0.02)
    under_way = []
    for index, call in enumerate(step.calls):
        if rank in program.members(call):
            caller = Caller(program, call, index, rank, groups[call.group], control=control)
            started = caller.start()
            if call.style in ("future", "callback", "chain"):
                _attach_future(caller, started)
            under_way.append((caller, started))

    def overwrite() -> None:
        for caller, _ in under_way:
            caller.memory.overwrite(spared=[])

    def digests() -> list[list[str]]:
        return [[_digest(caller.call, each) for each in started.results()] for caller, started in under_way]

    if step.fork == "during":
        _in_child(overwrite)
    for caller, started in under_way[:: -1 if step.reverse_waits else 1]:
        _finish(caller, started, keeps_results=step.fork == "after")
    return list(_in_child(digests, meanwhile=overwrite)) if step.fork == "after" else digests()
