"""The ranks of jobs that run until their test ends them."""

import itertools
import time

import numpy as np
from abi.binding import SUM, pointer, size

from real_nccl.cases import FLOAT32, all_reduce

LONGEST = 16 << 20  # bytes


def sums(rank, count, steps=None):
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


def as_told(rank):
    """Makes and checks the call that each file "order" + a number names, and prints when it began and ended.

    With the word "warm" in the file, an equal call precedes it, and uses up the bursts that idle NICs allow.
    """
    comm, nccl = rank.join(), rank.nccl
    data, result = (rank.on_gpu(np.zeros(LONGEST // 4, np.float32)) for _ in range(2))
    for number in itertools.count(1):
        while not (order := rank.folder / f"order{number}").exists():
            time.sleep(0.01)
        name, length, *warm = order.read_text().split()
        count, ranks = int(length) // 4, rank.ranks
        block, values = count // ranks, np.arange(count) % 97 + number
        data[:count] = values + rank.number
        sums = values * ranks + sum(range(ranks))
        arguments, expected = {
            "AllReduce": ((size(count), FLOAT32, SUM), sums),
            "AllGather": ((size(block), FLOAT32), np.concatenate([values[:block] + each for each in range(ranks)])),
            "ReduceScatter": ((size(block), FLOAT32, SUM), sums[rank.number * block :][:block]),
        }[name]
        rank.meet()
        for _ in range(2 if warm else 1):
            result[:count], began = -1, time.monotonic()
            rank.check(getattr(nccl, "nccl" + name)(pointer(data), pointer(result), *arguments, comm, rank.stream))
            rank.synchronize()
        ended = time.monotonic()
        assert (result[: len(expected)] == expected).all(), f"call {number}, {name}, has a wrong result"
        print(f"call {number} {began} {ended}", flush=True)
