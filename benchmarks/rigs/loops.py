"""The ranks of jobs that run until their test or benchmark ends them."""

from __future__ import annotations

import ctypes
import itertools
import time
from collections.abc import Callable
from ctypes import c_void_p

import numpy as np

from benchmarks.rigs.binding import SUM, Array, pointer, size
from benchmarks.rigs.machine import LIBRARIES
from benchmarks.rigs.rank import FLOAT32, INT32, Rank, all_reduce

CheckedCall = tuple[Callable[[], int], Callable[[Array], Array]]


def sums(rank: Rank, count: int, steps: int | None = None) -> None:
    """Prints a line after each AllReduce. The rank idles while the job's folder has a file "pause" + its number."""
    comm, data = rank.join(), rank.on_gpu(np.zeros(count, np.float32))
    for step in itertools.islice(itertools.count(), steps):
        while (rank.folder / f"pause{rank.number}").exists():
            time.sleep(0.05)
        data[:] = step % 100
        began = time.monotonic()
        rank.check(all_reduce(rank, comm, data), comm)
        rank.synchronize()
        assert (data == step % 100 * rank.ranks).all()
        print(f"step {step} took {time.monotonic() - began:.3f} s", flush=True)
    rank.check(rank.nccl.ncclCommDestroy(comm))


def training(rank: Rank, broadcasts: int) -> None:
    """Begins with Broadcasts, as DDP does. The CPU then queues four steps at a time, of 50 ms on the GPU."""
    comm, data = rank.join(), rank.on_gpu(np.zeros(1024, np.float32))
    for _ in range(broadcasts):
        rank.check(rank.nccl.ncclBroadcast(pointer(data), pointer(data), size(1), FLOAT32, 0, comm, rank.stream))
    while True:
        for _ in range(4):
            rank.driver("fake_compute", rank.stream, ctypes.c_uint64(50_000_000))
            rank.check(all_reduce(rank, comm, data))
        rank.synchronize()


def collective(rank: Rank, comm: c_void_p, name: str, data: Array, result: Array) -> CheckedCall:
    """Returns the call, and a function from the values of rank 0 to its result. Each rank adds its number to those."""
    ranks, block = rank.ranks, len(data) // rank.ranks
    arguments = {
        "AllReduce": (size(len(data)), FLOAT32, SUM),
        "AllGather": (size(block), FLOAT32),
        "ReduceScatter": (size(block), FLOAT32, SUM),
        "Broadcast": (size(len(data)), FLOAT32, 0),
    }[name]

    def expected(values: Array) -> Array:
        if name == "Broadcast":
            return values
        if name == "AllGather":
            return np.concatenate([values[:block] + each for each in range(ranks)])
        sums: Array = values * ranks + sum(range(ranks))
        return sums if name == "AllReduce" else sums[rank.number * block :][:block]

    function = getattr(rank.nccl, "nccl" + name)
    return lambda: function(pointer(data), pointer(result), *arguments, comm, rank.stream), expected


def counted(rank: Rank, calls: list[tuple[str, int]], kernel: str) -> list[list[int]]:
    """Returns the PTX runner's counts for each (collective, bytes), once all ranks run it with that `kernel`."""
    take = ctypes.CDLL(str(LIBRARIES / "libptx.so")).ptx_take_counts
    take.restype = ctypes.c_char_p
    comm, longest = rank.join(), max(length for _, length in calls)
    data, result = (rank.on_gpu(np.zeros(longest // 4, np.float32)) for _ in range(2))
    found: list[list[int]] = []
    for name, length in calls:
        count, counts = length // 4, (ctypes.c_uint64 * 3)()
        values = np.arange(count, dtype=np.int32) % 97
        data[:count] = values + rank.number
        call, result_for = collective(rank, comm, name, data[:count], result)
        for attempt in itertools.count():
            result[:count] = -1
            take(counts)
            rank.check(call())
            rank.synchronize()
            other = rank.folder / f"other{len(found)}.{attempt}"
            if kernel not in take(counts).decode():
                other.touch()
            rank.meet()
            if not other.exists():
                break
            time.sleep(3)  # a kernel is being generated
        expected = result_for(values)
        assert (result[: len(expected)] == expected).all(), f"{name} of {length} bytes has a wrong result"
        found.append(list(counts))
    return found


def endless_gathers(rank: Rank, count: int) -> None:
    """Prints the time after each checked AllGather. The job may use any transport."""
    comm, values = rank.join(), np.arange(rank.ranks * count, dtype=np.int32)
    gathered, own = rank.on_gpu(values), slice(rank.number * count, (rank.number + 1) * count)
    while True:
        values += 1
        gathered[own] = values[own]
        buffers = pointer(gathered[own]), pointer(gathered)
        rank.check(rank.nccl.ncclAllGather(*buffers, size(count), INT32, comm, rank.stream))
        rank.synchronize()
        assert (gathered == values).all()
        print("gathered", time.monotonic(), flush=True)
