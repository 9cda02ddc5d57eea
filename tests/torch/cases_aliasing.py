"""Cases that run on every rank: the tensors of a call share memory, or their storage changes between calls.

A call behaves as if it read all inputs first and then wrote its outputs in order. The control is therefore the same
call on copies, which tests/torch/cases_collectives.py checks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from gloo_control import gloo_group

import theseus_py

Tensor = torch.Tensor
COUNTS = (6, 70_002)  # in one cell; and in many slots, where ranks also read each other's memory
# Makes the call, with tensors from its first argument, and returns the outputs. The second is the count.
Program = Callable[[Callable[..., Tensor], int], list[Tensor]]


def check(program: Program) -> None:
    """Run `program` on views of one arena, and on copies of them."""
    for count in COUNTS:
        size = (2 * dist.get_world_size() + 3) * count
        values = torch.randint(1000, (size,), generator=torch.Generator().manual_seed(dist.get_rank()))
        expected = on_copies(program, values, count)
        for arena in (values.clone(), torch.from_numpy(theseus_py.empty(size, "int64")).copy_(values)):
            program(lambda *place, arena=arena: view(arena, *place), count)
            assert torch.equal(arena, expected), f"{count} elements: {int((arena != expected).sum())} are wrong"


def view(arena: Tensor, start: int, count: int, strides: tuple[int, int] | None = None) -> Tensor:
    return arena[start : start + count] if strides is None else arena.as_strided((count // 2, 2), strides, start)


def on_copies(program: Program, values: Tensor, count: int) -> Tensor:
    result, places = values.clone(), {}

    def copy_of(*place: Any) -> Tensor:
        copy = view(values, *place).clone(memory_format=torch.contiguous_format)
        places[id(copy)] = copy, place
        return copy

    for output in program(copy_of, count):
        view(result, *places[id(output)][1]).copy_(output)
    return result


def coalesced(function: Callable[..., Any], calls: list[tuple[Tensor, ...]]) -> list[Tensor]:
    with dist._coalescing_manager(async_ops=True) as manager:
        for arguments in calls:
            function(*arguments)
    manager.wait()
    return [arguments[0] for arguments in calls]


def case_tied_weights_are_summed_once_as_on_gloo() -> None:
    results = []
    for group in (None, gloo_group()):
        tied, other = torch.ones(4), torch.ones(3)
        dist.all_reduce_coalesced([tied, other, tied, tied[1:3]], group=group)
        results.append(tied.tolist() + other.tolist())
    assert results[0] == results[1] == [dist.get_world_size()] * 7


def behind_a_late_rank(calls: Callable[[], list[Any]]) -> None:
    """Rank 0 makes all its asynchronous calls before another rank begins the first."""
    rank, size = dist.get_rank(), dist.get_world_size()
    if rank > 0:
        dist.recv(torch.zeros(1), 0)
    works = calls()
    for peer in range(1, size if rank == 0 else 0):
        dist.send(torch.zeros(1), peer)
    for work in works:
        work.wait()


def case_a_call_reads_what_earlier_calls_write() -> None:
    size = dist.get_world_size()
    consumers: list[Callable[[Tensor, list[Tensor]], Any]] = [
        lambda made, out: dist.reduce_scatter(out[0], [made] * size, dist.ReduceOp.MAX, async_op=True),
        lambda made, out: dist.all_to_all(out, [made] * size, async_op=True),
        lambda made, out: dist.scatter(out[0], [made] * size if dist.get_rank() == 0 else None, 0, async_op=True),
        lambda made, out: dist.all_gather(out, made.t(), async_op=True),
        lambda made, out: dist.gather(made.t(), out if dist.get_rank() == 0 else None, 0, async_op=True),
    ]
    for number, consume in enumerate(consumers):
        made, out = torch.ones(2, 2), [torch.full((2, 2), float(size)) for _ in range(size)]
        behind_a_late_rank(lambda f=consume, a=made, b=out: [dist.all_reduce(a, async_op=True), f(a, b)])
        assert out[0].eq(size).all(), f"call {number}: {out}"
    strided = torch.ones(4, 4)[:, ::2]
    behind_a_late_rank(lambda: [dist.all_reduce(strided, async_op=True) for _ in range(3)])
    assert strided.eq(size**3).all(), strided


def case_a_list_that_no_call_writes_may_be_reused_at_once() -> None:
    size = dist.get_world_size()
    inputs, out = [torch.ones(2) for _ in range(size)], torch.zeros(2)

    def calls() -> list[Any]:
        works = [dist.all_reduce(torch.ones(1), async_op=True), dist.reduce_scatter(out, inputs, async_op=True)]
        for each in inputs:
            each.zero_()
        return works

    behind_a_late_rank(calls)
    assert out.eq(size).all(), out


def case_all_reduce_coalesced() -> None:
    for reduction in (dist.ReduceOp.SUM, dist.ReduceOp.BXOR):

        def program(at: Any, n: int, reduction: Any = reduction) -> list[Tensor]:
            tensors = [at(0, n), at(3 * n, n), at(1, n), at(0, n), at(n, n, (3, 1)), at(2, 0)]
            dist.all_reduce_coalesced(tensors, reduction)
            return tensors

        check(program)
    check(lambda at, n: coalesced(dist.all_reduce, [(at(0, n),), (at(0, n),), (at(n - 1, n),)]))


def case_lists_of_replicas() -> None:
    def all_reduce(at: Any, n: int) -> list[Tensor]:
        dist.group.WORLD.allreduce(tensors := [at(1, n), at(2, n), at(0, n)]).wait()
        return tensors

    def broadcast(at: Any, n: int) -> list[Tensor]:
        options = dist.BroadcastOptions()
        options.rootTensor = 1
        dist.group.WORLD.broadcast(tensors := [at(0, n), at(1, n), at(2 * n, n), at(3, n)], options).wait()
        return tensors

    check(all_reduce)
    check(broadcast)


def case_coalesced_parts_write_what_later_ones_read() -> None:
    ranks = dist.get_world_size()
    gather, scatter = dist.all_gather_into_tensor, dist.reduce_scatter_tensor
    check(lambda at, n: coalesced(gather, [(at(n, ranks * n), at(0, n)), (at((ranks + 1) * n, ranks * n), at(n, n))]))
    check(lambda at, n: coalesced(scatter, [(at(0, n), at(n, ranks * n)), (at((ranks + 1) * n, n), at(0, ranks * n))]))


def case_single_tensors_in_place_and_shifted() -> None:
    """With the output at 0, only rank 0 has NCCL's in-place form."""
    ranks, rank = dist.get_world_size(), dist.get_rank()
    for start in (lambda n: rank * n, lambda _: 0, lambda n: n // 2):

        def all_gather(at: Any, n: int, start: Any = start) -> list[Tensor]:
            dist.all_gather_into_tensor(output := at(0, ranks * n), at(start(n), n))
            return [output]

        def reduce_scatter(at: Any, n: int, start: Any = start) -> list[Tensor]:
            dist.reduce_scatter_tensor(output := at(start(n), n), at(0, ranks * n))
            return [output]

        def all_to_all(at: Any, n: int, start: Any = start) -> list[Tensor]:
            dist.all_to_all_single(output := at(start(n), ranks * n), at(0, ranks * n))
            return [output]

        for program in (all_gather, reduce_scatter, all_to_all):
            check(program)


def case_lists_by_rank() -> None:
    root = dist.get_rank() == 0
    calls = [
        lambda one, many, _: (dist.all_gather(many, one), many),
        lambda one, many, _: (dist.gather(one, many if root else None), many if root else []),
        lambda one, many, _: (dist.scatter(one, many if root else None), [one]),
        lambda one, many, _: (dist.reduce_scatter(one, many), [one]),
        lambda _, many, more: (dist.all_to_all(many, more), many),
    ]
    for call in calls:

        def program(at: Any, n: int, call: Any = call) -> list[Tensor]:
            lists = [[at(shift + i * (n - 1), n) for i in range(dist.get_world_size())] for shift in (0, 2)]
            return call(at(n // 2, n), *lists)[1]

        check(program)


def case_a_tensor_that_overlaps_itself() -> None:
    def program(at: Any, n: int) -> list[Tensor]:
        dist.all_reduce(windows := at(0, n, (1, 1)))
        return [windows]

    check(program)


def case_storage_that_changes_between_calls() -> None:
    ranks = dist.get_world_size()
    for count in COUNTS:
        tensor = torch.empty(count)
        changes = [
            lambda t: (t.untyped_storage().resize_(0), t.untyped_storage().resize_(t.nbytes)),
            lambda t: t.set_(torch.from_numpy(theseus_py.empty(len(t)))),
            lambda t: t.set_(torch.empty(len(t))),
            lambda t: t.set_(torch.from_numpy(theseus_py.empty(len(t)))),  # as a rule where the last one was
            lambda t: t.set_(torch.empty(len(t))).share_memory_(),
        ]
        for value, change in enumerate(changes):
            change(tensor)
            dist.all_reduce(tensor.fill_(value))
            assert tensor.unique().tolist() == [ranks * value]


def case_a_send_buffer_is_free_after_wait() -> None:
    for count in (*COUNTS, 1 << 20):
        for tensor in (torch.empty(count), torch.from_numpy(theseus_py.empty(count))):
            for value in range(3):
                if dist.get_rank() == 0:
                    dist.isend(tensor.fill_(value), 1).wait()
                    dist.broadcast(tensor.fill_(value + 10), 0, async_op=True).wait()
                    tensor.fill_(-1)
                    continue
                if dist.get_rank() == 1:
                    dist.recv(tensor, 0)
                    assert tensor.unique().tolist() == [value]
                dist.broadcast(tensor, 0)
                assert tensor.unique().tolist() == [value + 10]
