"""One rank of PyTorch's own backends on the emulated machine: CASE RANK RANKS STORE_FILE. Run by
test_process_group_nccl.py and real_nccl/test_torch.py.

Only the cases that train get PyTorch's operators. The others also run on host memory, where calls follow no stream, so
they make and check their tensors on the CPU: `Cuda.untouched` fails where one launched a kernel after all.
"""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import itertools
import os
import socket
import struct
import sys
import time
from typing import Any

import nccl_failures
import torch
import torch.distributed as dist
from nccl_rank import CUDA, Rank, check
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

OURS = 23207
COUNTS = (1, 1000, 300_000)


# ---- Collectives


def reductions(me: Rank) -> None:
    for kind in (torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.int32, torch.int64, torch.uint8):
        for count in COUNTS[:2]:
            rows = me.all(count, kind)
            expected = {
                dist.ReduceOp.SUM: rows.sum(0, dtype=kind),
                dist.ReduceOp.MAX: rows.amax(0),
                dist.ReduceOp.MIN: rows.amin(0),
                dist.ReduceOp.PRODUCT: rows.prod(0, dtype=kind),
            }
            for op, result in expected.items():
                buffer = me.mine(count, kind)
                dist.all_reduce(buffer, op)
                check(buffer, result)
    for count in COUNTS:
        buffer = me.mine(count)
        dist.all_reduce(buffer, dist.ReduceOp.AVG)
        torch.testing.assert_close(buffer.cpu(), me.all(count).mean(0))
        buffer = me.mine(count)
        scaled = dist._make_nccl_premul_sum(0.5)
        dist.all_reduce(buffer, scaled)
        check(buffer, me.all(count).sum(0) / 2)
        root = me.ranks - 1
        buffer = me.mine(count)
        dist.reduce(buffer, root)
        check(buffer, me.all(count).sum(0) if me.rank == root else me.values(me.rank, count))
        out = me.room(count)
        dist.reduce_scatter_single(out, me.mine(count * me.ranks))
        check(out, me.all(count * me.ranks).sum(0).view(me.ranks, count)[me.rank])
        out = me.room(count)
        dist.reduce_scatter(out, list(me.mine(count * me.ranks).view(me.ranks, count).unbind()))
        check(out, me.all(count * me.ranks).sum(0).view(me.ranks, count)[me.rank])


def movements(me: Rank) -> None:
    for count in COUNTS:
        rows, blocks = me.all(count), me.all(count * me.ranks).view(me.ranks, me.ranks, count)
        for root in range(me.ranks):
            buffer = me.mine(count)
            dist.broadcast(buffer, root)
            check(buffer, rows[root])
        out = me.room(count * me.ranks)
        dist.all_gather_single(out, me.mine(count))
        check(out, rows.flatten())
        parts = [me.room(count) for _ in range(me.ranks)]
        dist.all_gather(parts, me.mine(count))
        check(torch.stack([part.cpu() for part in parts]), rows)
        root = me.ranks - 1
        parts = [me.room(count) for _ in range(me.ranks)]
        dist.gather(me.mine(count), parts if me.rank == root else None, root)
        if me.rank == root:
            check(torch.stack([part.cpu() for part in parts]), rows)
        out = me.room(count)
        dist.scatter(
            out, list(me.mine(count * me.ranks).view(me.ranks, count).unbind()) if me.rank == root else None, root
        )
        check(out, blocks[root][me.rank])
        # PyTorch calls ncclAlltoAll without a thought for ncclInProgress, and so fails here with any NCCL.
        if not me.polled:
            out = me.room(count * me.ranks)
            dist.all_to_all_single(out, me.mine(count * me.ranks))
            check(out, blocks[:, me.rank].flatten())
        parts = [me.room(count) for _ in range(me.ranks)]
        dist.all_to_all(parts, list(me.mine(count * me.ranks).view(me.ranks, count).unbind()))
        check(torch.stack([part.cpu() for part in parts]), blocks[:, me.rank])


def uneven(me: Rank) -> None:
    """Lists whose parts differ in size, and splits: ProcessGroupNCCL makes groups of broadcasts or sends of them."""
    sizes = [10 * (rank + 1) for rank in range(me.ranks)]
    parts = [me.room(size) for size in sizes]
    dist.all_gather(parts, me.mine(sizes[me.rank]))
    for rank, part in enumerate(parts):
        check(part, me.values(rank, sizes[rank]))
    out = me.room(sizes[me.rank])
    dist.reduce_scatter(out, [me.values(me.rank, size).to(me.device) for size in sizes])
    check(out, torch.stack([me.values(rank, sizes[me.rank]) for rank in range(me.ranks)]).sum(0))
    # Rank r sends s + 1 elements to rank s.
    given = [rank + 1 for rank in range(me.ranks)]
    out = me.room((me.rank + 1) * me.ranks)
    dist.all_to_all_single(out, me.mine(sum(given)), [me.rank + 1] * me.ranks, given)
    expected = [me.values(rank, sum(given)).split(given)[me.rank] for rank in range(me.ranks)]
    check(out, torch.cat(expected))


def asynchronous(me: Rank) -> None:
    buffers = [me.mine(1000, salt=salt) for salt in range(20)]
    works = [dist.all_reduce(buffer, async_op=True) for buffer in buffers]
    for salt, (work, buffer) in enumerate(zip(works, buffers, strict=True)):
        work.wait()  # the stream does, not the caller
        check(buffer, me.all(1000, salt=salt).sum(0))
        assert work.is_completed()
    future = dist.all_reduce(buffer := me.mine(10), async_op=True).get_future()
    check(future.wait()[0], me.all(10).sum(0))
    assert buffer is not None


def coalesced(me: Rank) -> None:
    buffers = [me.mine(count) for count in COUNTS]
    with dist._coalescing_manager(device=me.device, async_ops=True) as manager:
        for buffer in buffers:
            dist.all_reduce(buffer)
    manager.wait()
    for count, buffer in zip(COUNTS, buffers, strict=True):
        check(buffer, me.all(count).sum(0))
    rooms = [me.room(count * me.ranks) for count in COUNTS]
    with dist._coalescing_manager(device=me.device):
        for count, room in zip(COUNTS, rooms, strict=True):
            dist.all_gather_single(room, me.mine(count))
    for count, room in zip(COUNTS, rooms, strict=True):
        check(room, me.all(count).flatten())
    rooms = [me.room(count) for count in COUNTS]
    with dist._coalescing_manager(device=me.device):
        for count, room in zip(COUNTS, rooms, strict=True):
            dist.reduce_scatter_single(room, me.mine(count * me.ranks))
    for count, room in zip(COUNTS, rooms, strict=True):
        check(room, me.all(count * me.ranks).sum(0).view(me.ranks, count)[me.rank])


def point_to_point(me: Rank) -> None:
    after, before = (me.rank + 1) % me.ranks, (me.rank - 1) % me.ranks
    for count in COUNTS:
        out = me.room(count)
        if me.rank % 2 == 0:
            dist.send(me.mine(count), after)
            dist.recv(out, before)
        else:
            dist.recv(out, before)
            dist.send(me.mine(count), after)
        check(out, me.values(before, count))
        out = me.room(count)
        for work in dist.batch_isend_irecv(
            [dist.P2POp(dist.isend, me.mine(count, salt=1), after), dist.P2POp(dist.irecv, out, before)]
        ):
            work.wait()
        check(out, me.values(before, count, salt=1))


def groups(me: Rank) -> None:
    """Part of the ranks in a group of their own: with device_id through ncclCommSplit, else through a new unique id."""
    half = dist.new_group([rank for rank in range(me.ranks) if rank % 2 == 0])
    if me.rank % 2 == 0:
        buffer = me.mine(1000)
        dist.all_reduce(buffer, group=half)
        check(buffer, me.all(1000)[::2].sum(0))
    everybody = dist.new_group()
    buffer = me.mine(1000)
    dist.all_reduce(buffer, group=everybody)
    check(buffer, me.all(1000).sum(0))
    dist.destroy_process_group(everybody)


def loaded() -> int:
    """The version of the NCCL that PyTorch calls; torch.cuda.nccl.version() is what it was compiled with."""
    folder = os.path.join(os.path.dirname(torch.__file__), "lib")
    return int(ctypes.CDLL(os.path.join(folder, "libtorch_cuda.so"))._ZN4c10d20getNcclVersionNumberEv())


def case_collectives(me: Rank, mode: str) -> None:
    assert loaded() == OURS, loaded()
    me.join(eager=mode != "lazy")
    with CUDA.untouched():
        for part in (reductions, movements, uneven, asynchronous, coalesced, point_to_point, groups):
            part(me)
    dist.barrier()  # makes zeros on the device first, with a kernel; what it gives does not depend on that
    dist.destroy_process_group()
    # A second life in the same process.
    me.store += ".again"
    me.join()
    buffer = me.mine(10)
    dist.all_reduce(buffer)
    check(buffer, me.all(10).sum(0))
    dist.destroy_process_group()


# ---- Training


def three_layers() -> torch.nn.Module:
    """So that DDP has several buckets."""
    torch.manual_seed(0)
    return torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(3)))


def train(model: torch.nn.Module, batches: list[torch.Tensor]) -> None:
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batch in batches:
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def case_training(me: Rank) -> None:
    me.join(eager=True)
    generator = torch.Generator().manual_seed(1)
    batches = [torch.randn(8 * me.ranks, 64, generator=generator) for _ in range(4)]
    alone = three_layers()
    train(alone, batches)
    net = three_layers().to(me.device)
    model = torch.nn.parallel.DistributedDataParallel(net, [me.rank], bucket_cap_mb=0.02)
    train(model, [batch.chunk(me.ranks)[me.rank].to(me.device) for batch in batches])
    for ours, expected in zip(net.parameters(), alone.parameters(), strict=True):
        torch.testing.assert_close(ours.detach().cpu(), expected.detach())
    gathered: list[Any] = [None] * me.ranks
    dist.all_gather_object(gathered, {"rank": me.rank})  # here, because it needs PyTorch's operators
    assert gathered == [{"rank": rank} for rank in range(me.ranks)]
    dist.destroy_process_group()


# ---- Hermod


MEETINGS = itertools.count()
TCP_BYTES = struct.Struct("120xQQ")  # tcpi_bytes_acked and tcpi_bytes_received
MOST_CONTROL_BYTES, TAGGED_COUNT = 8192, 10_000


def meet() -> None:
    """Wait for the other of two ranks, without NCCL."""
    store, turn = dist.distributed_c10d._get_default_store(), next(MEETINGS)
    store.set(f"met {turn} {dist.get_rank()}", "")
    store.wait([f"met {turn} {1 - dist.get_rank()}"])


def marks() -> set[int]:
    """The DSCP values of this process's data sockets, between two calls of both ranks: a receiver takes its sender's.

    The sockets of the ranks' agreement are marked whenever they send, whatever a group's type, and carry little.
    """
    torch.cuda.synchronize()
    meet()
    found = set()
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                with socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as each:
                    info = each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_BYTES.size)
                    if sum(TCP_BYTES.unpack(info)) > MOST_CONTROL_BYTES:
                        found.add(each.getsockopt(socket.IPPROTO_IP, socket.IP_TOS) >> 2)
    meet()
    return found


def bound_groups(me: Rank, urgent: int) -> None:
    """A group is bound before it has communicators, of which send and receive may make another, and after."""
    import hermod

    group = dist.new_group(group_desc="replicas")
    for kind in ("dp", "ep", "dp", None):
        hermod.bind(group, kind)  # type: ignore[arg-type]
        for sender in range(2):
            (dist.send if me.rank == sender else dist.recv)(me.mine(TAGGED_COUNT), 1 - me.rank, group)
        dist.all_reduce(me.mine(TAGGED_COUNT), group=group)
        found = marks()
        assert found and (urgent in found) == (kind != "dp"), (kind, found)
    dist.destroy_process_group(group)


def case_hermod(me: Rank) -> None:
    """The ranks use TCP, so tags show as the marks of their packets."""
    import hermod
    import hermod.torch

    hermod.configure(layers=3)
    urgent, *layers = hermod.classes(layers=3, levels=1).dscp[0]
    me.join()
    bound_groups(me, urgent)

    seen = []

    def average_and_look(group, bucket):  # type: ignore[no-untyped-def]
        future = allreduce_hook(group, bucket)
        seen.append(max(marks()))
        return future

    net = three_layers().to(me.device)
    model = torch.nn.parallel.DistributedDataParallel(net, [me.rank], bucket_cap_mb=0.01)
    model.register_comm_hook(None, average_and_look)
    hermod.torch.watch(model)
    # DDP has one bucket in its first step, and from then on small ones, of the last layer first.
    train(model, [torch.ones(8, 64).to(me.device)] * 2)
    assert [mark for mark, _ in itertools.groupby(seen[1:])] == layers[::-1], (seen, layers)

    # The next default group has the same name, but not this one's type.
    hermod.bind(dist.group.WORLD, "dp")
    dist.destroy_process_group()
    me.store += ".again"
    me.join()
    dist.all_reduce(me.mine(TAGGED_COUNT))
    assert urgent in marks()
    dist.destroy_process_group()


def main() -> None:
    """Run one case and say so."""
    faulthandler.dump_traceback_later(120)  # a rank that hangs says where
    case, rank, ranks, store, *arguments = sys.argv[1:]
    begun = time.monotonic()
    (vars(nccl_failures) | globals())[f"case_{case}"](Rank(int(rank), int(ranks), store), *arguments)
    print(f"rank {rank}: {case} in {time.monotonic() - begun:.1f} s")


if __name__ == "__main__":
    main()
