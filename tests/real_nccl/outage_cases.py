"""Ranks of test_outages.py."""

import ctypes
import os
import time

import numpy as np

from benchmarks.rigs.binding import pointer, size
from benchmarks.rigs.rank import all_reduce
from benchmarks.rigs.verbs import LIBRARY, on_testbed

FLOAT32 = 7


def join(rank, verbs):
    if verbs:
        os.environ.update(on_testbed(rank.folder / f"rank{rank.number}", rank.number, ["eth0", "eth1"]))
        ctypes.CDLL(str(LIBRARY), ctypes.RTLD_GLOBAL)
    return rank.join()


def await_word(rank, word):
    print(f"awaits {word}", flush=True)
    while not (rank.folder / word).exists():
        time.sleep(0.02)


def await_gpu(rank, comm):
    while not rank.is_idle(rank.stream):
        time.sleep(0.005)
        rank.check(0, comm)


def checked_sum(rank, comm, data, step):
    data[:] = step
    rank.check(all_reduce(rank, comm, data), comm)
    await_gpu(rank, comm)
    assert (data == step * rank.ranks).all()


def sums(rank, verbs):
    comm, data = join(rank, verbs), rank.on_gpu(np.zeros(1 << 14, np.float32))
    for step in range(1, 1 << 20):
        checked_sum(rank, comm, data, step)
        print("summed", flush=True)
        time.sleep(0.05)


def last_broadcast(rank, verbs, ending):
    """The sender leaves as soon as NCCL lets it."""
    comm, data = join(rank, verbs), rank.on_gpu(np.full(256, 7 * (rank.number == 0), np.float32))
    await_word(rank, "go")
    rank.check(rank.nccl.ncclBroadcast(pointer(data), pointer(data), size(256), FLOAT32, 0, comm, rank.stream), comm)
    await_gpu(rank, comm)
    print(f"has {set(data.tolist())}", flush=True)
    if ending == "destroy":
        rank.check(rank.nccl.ncclCommDestroy(comm))
    else:
        time.sleep(1)  # NCCL's kernel ends before its proxy has sent


def aborts(rank, verbs):
    comm, data = join(rank, verbs), rank.on_gpu(np.zeros(1 << 15, np.float32))
    checked_sum(rank, comm, data, 1)
    await_word(rank, "go")
    if rank.number == 0:
        rank.check(all_reduce(rank, comm, data))
        time.sleep(3)
    rank.nccl.ncclCommAbort(comm)


def counts_descriptors(rank, verbs):
    """Of each further communicator."""
    data, counts = rank.on_gpu(np.zeros(1 << 17, np.float32)), []
    for step in (1, 2):
        checked_sum(rank, join(rank, verbs and step == 1), data, step)
        rank.meet()
        counts.append(len(os.listdir("/proc/self/fd")))
        rank.meet()
    return counts[1] - counts[0]
