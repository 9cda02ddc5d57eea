"""The ranks of test_priority.py. The net plugin runs over TCP, so a call's class shows as the DSCP of its sockets."""

import contextlib
import ctypes
import os
import socket
import threading
from ctypes import byref, c_void_p

import numpy as np
from abi.binding import pointer, size

from benchmarks.rigs.traffic import DP, EP, PP
from real_nccl.cases import FLOAT32, all_reduce, check_sum

COUNT = 1024


def tag(rank, kind, layer=-1):
    assert rank.theseus.theseusSetCoflow(-1, -1, kind, layer, 0) == 0


def highest_dscp(rank):
    """Between two calls of both ranks."""
    rank.meet()
    found = {0}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                with socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as each:
                    found.add(each.getsockopt(socket.IPPROTO_IP, socket.IP_TOS) >> 2)
    rank.meet()
    return max(found)


def exchange(rank, comm, data):
    other = 1 - rank.number
    rank.check(rank.nccl.ncclGroupStart())
    rank.check(rank.nccl.ncclSend(pointer(data), size(COUNT), FLOAT32, other, comm, rank.stream))
    rank.check(rank.nccl.ncclRecv(pointer(data[COUNT:]), size(COUNT), FLOAT32, other, comm, rank.stream))
    return rank.nccl.ncclGroupEnd()


def send_and_return(rank, comm, data):
    for function in (rank.nccl.ncclSend, rank.nccl.ncclRecv)[:: 1 - 2 * rank.number]:
        rank.check(function(pointer(data), size(COUNT), FLOAT32, 1 - rank.number, comm, rank.stream), comm)
    return 0


def all_to_all(rank, comm, data):
    return rank.nccl.ncclAlltoAll(pointer(data), pointer(data[COUNT:]), size(COUNT // 2), FLOAT32, comm, rank.stream)


def queued_ahead(rank, call, kinds, blocking):
    """Queues a call of each kind before the GPU runs the first. Returns the DSCP after each."""
    comm, data, run = rank.join(blocking=blocking), rank.on_gpu(np.zeros(2 * COUNT, np.float32)), globals()[call]
    rank.check(run(rank, comm, data), comm)  # connects
    rank.synchronize()
    reached, go_on = threading.Semaphore(0), threading.Semaphore(0)

    @ctypes.CFUNCTYPE(None, c_void_p)
    def hold(_):
        reached.release()
        go_on.acquire()

    rank.driver("cuLaunchHostFunc", rank.stream, hold, None)
    for kind in kinds:
        tag(rank, kind)
        rank.check(run(rank, comm, data), comm)
        rank.driver("cuLaunchHostFunc", rank.stream, hold, None)
    seen = []
    for _ in range(len(kinds) + 1):
        reached.acquire()
        seen.append(highest_dscp(rank))
        go_on.release()
    rank.synchronize()
    return seen[1:]


def graphs(rank):
    """Returns the DSCP after a graph of each kind, and after plain calls between them."""
    comm, data, made, seen = rank.join(), rank.on_gpu(np.zeros(COUNT, np.float32)), {}, []
    check_sum(rank, comm, COUNT)
    for kind in (EP, DP):
        tag(rank, kind)
        with rank.captured(rank.stream) as made[kind]:
            rank.check(all_reduce(rank, comm, data))
    for kind in (EP, None, EP, DP):
        if kind is None:
            rank.check(all_reduce(rank, comm, data))  # as data-parallel traffic, like the last call that was made
        else:
            rank.driver("cuGraphLaunch", made[kind], rank.stream)
        rank.synchronize()
        seen.append(highest_dscp(rank))
    return seen


def children(rank, shares):
    """Returns the DSCP after calls of a child that is bound to each kind in turn."""
    parent, child, seen = rank.join(splitShare=shares), c_void_p(), []
    rank.check(rank.nccl.ncclCommSplit(parent, 0, rank.number, byref(child), None))
    for kind in (PP, DP):
        assert rank.theseus.theseusBindCoflow(child, kind) == 0
        check_sum(rank, child, COUNT)
        seen.append(highest_dscp(rank))
    return seen


def bound_before_nccl_starts(rank, kinds):
    for kind in kinds:
        comm = rank.join(minCTAs=1)
        assert rank.theseus.theseusBindCoflow(comm, kind) == 0
        check_sum(rank, comm, COUNT)
