"""The ranks of test_default_network.py."""

import ctypes
import os
from ctypes import byref, c_void_p

import numpy as np

from benchmarks.rigs.binding import Config, UniqueId
from benchmarks.rigs.rank import all_reduce, with_values


def sum_ones(rank, comm, ranks):
    data = rank.on_gpu(np.ones(30_000, np.float32))
    rank.check(all_reduce(rank, comm, data), comm)
    rank.synchronize()
    assert (data == ranks).all()


def sums_with_a_restart(rank):
    """As after destroy_process_group, the process has no communicator between its two."""
    for _ in range(2):
        comm = rank.join()
        sum_ones(rank, comm, rank.ranks)
        rank.meet()
        rank.check(rank.nccl.ncclCommDestroy(comm))


def sums_after_joint_starts(rank, count):
    """Non-blocking communicators, which all start before the first is ready."""
    ids = [UniqueId.from_buffer_copy(rank.meet(bytes(rank.nccl.unique_id()))) for _ in range(count)]
    comms, config = [c_void_p() for _ in ids], with_values(Config.default(), {"blocking": 0})
    results = [
        rank.nccl.ncclCommInitRankConfig(byref(comm), rank.ranks, unique_id, rank.number, config)
        for comm, unique_id in zip(comms, ids, strict=True)
    ]
    for result, comm in zip(results, comms, strict=True):
        rank.check(result, comm)
    for comm in comms:
        sum_ones(rank, comm, rank.ranks)
    for comm in comms:
        rank.check(rank.nccl.ncclCommDestroy(comm))


def sums_in_groups(rank, groups, late=None, splits=False, blocking=1, net_name=None):
    """Each group gets a communicator, and all groups so far then sum. Rank 0 is in all of them.

    Returns the NCCL_NET_PLUGIN that a child process would inherit.
    """
    joined, options = [], {"splitShare": 1, "blocking": blocking, "netName": net_name and net_name.encode()}
    for group in groups:
        unique_id = UniqueId.from_buffer_copy(rank.meet(bytes(rank.nccl.unique_id())))
        os.environ.update(late or {})
        if rank.number in group:
            comm, config = c_void_p(), with_values(Config.default(), options)
            place = group.index(rank.number)
            rank.check(rank.nccl.ncclCommInitRankConfig(byref(comm), len(group), unique_id, place, config), comm)
            joined.append((comm, len(group)))
            for its_config in (byref(Config.default()), None) if splits else ():
                rank.check(rank.nccl.ncclCommSplit(comm, 0, 0, byref(child := c_void_p()), its_config))
                joined.append((child, len(group)))
        for comm, ranks in joined:
            sum_ones(rank, comm, ranks)
    for comm, _ in reversed(joined):
        rank.check(rank.nccl.ncclCommDestroy(comm))
    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_char_p
    return (getenv(b"NCCL_NET_PLUGIN") or b"").decode()
