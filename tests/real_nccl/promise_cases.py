"""Ranks of test_promise.py."""

import ctypes
import os
import time
import zlib

import numpy as np

from benchmarks.rigs.binding import UniqueId
from benchmarks.rigs.rank import all_reduce


def on_many_communicators(rank):
    """Returns the peak of GPU memory, the number of launches, and the bits of the sums."""
    comms = [rank.join() for _ in range(30)]
    values = np.random.default_rng(rank.number).standard_normal(1 << 10).astype(np.float32)
    data, sums = rank.on_gpu(values), set()
    for comm in comms + 30 * comms[:1]:
        data[:] = values
        rank.check(all_reduce(rank, comm, data))
        rank.synchronize()
        sums.add(data.tobytes().hex())
    rank.driver("fake_memory_use", 0, ctypes.byref(ctypes.c_uint64()), ctypes.byref(peak := ctypes.c_uint64()))
    for comm in comms:
        rank.check(rank.nccl.ncclCommDestroy(comm))
    return peak.value, rank.cuda.fake_nccl_launches(), sorted(sums)


def frees_with_two_gpus(rank):
    """One process drives both GPUs. Returns the memory that each turn of ncclMemAlloc and ncclMemFree has kept."""

    def in_use():
        rank.driver("fake_memory_use", 1, ctypes.byref(now := ctypes.c_uint64()), ctypes.byref(ctypes.c_uint64()))
        return now.value

    def add_all():
        rank.check(rank.nccl.ncclGroupStart())
        for comm, stream, data in zip(comms, streams, arrays, strict=True):
            rank.stream = stream
            rank.check(all_reduce(rank, ctypes.c_void_p(comm), data))
        rank.check(rank.nccl.ncclGroupEnd())

    comms, streams, arrays, kept = (ctypes.c_void_p * 2)(), [], [], []
    for gpu in range(2):
        rank.use_gpu(gpu)
        streams.append(rank.new_stream())
        arrays.append(rank.on_gpu(np.ones(1000, np.float32)))
    rank.check(rank.nccl.ncclCommInitAll(comms, 2, None))
    add_all()
    for stream in streams:
        rank.driver("cuStreamSynchronize", stream)
    with rank.captured(streams[0]), rank.captured(streams[1]):
        add_all()
    for _ in range(3):
        before = in_use()
        rank.check(rank.nccl.ncclMemAlloc(ctypes.byref(memory := ctypes.c_void_p()), ctypes.c_size_t(64 << 20)))
        assert in_use() > before
        rank.check(rank.nccl.ncclMemFree(memory))
        kept.append(in_use() - before)
    return kept


def steps_and_then_a_split(rank):
    comm, stops = rank.join(), rank.on_gpu(np.zeros(1, np.float32))
    while not stops[0]:
        stops[0] = (rank.folder / "stop").exists()
        rank.check(all_reduce(rank, comm, stops), comm)
        rank.synchronize()
        print("step", flush=True)
        time.sleep(0.1)
    rank.check(rank.nccl.ncclCommSplit(comm, 0, 0, ctypes.byref(child := ctypes.c_void_p()), None))
    for each in (child, comm):
        rank.check(rank.nccl.ncclCommDestroy(each))


def with_a_late_rank(rank, seconds):
    unique_id = UniqueId.from_buffer_copy(rank.meet(bytes(rank.nccl.unique_id()) if rank.number == 0 else b""))
    time.sleep(seconds * rank.number)
    comm, data = ctypes.c_void_p(), rank.on_gpu(np.ones(1, np.float32))
    rank.check(rank.nccl.ncclCommInitRank(ctypes.byref(comm), rank.ranks, unique_id, rank.number))
    rank.check(all_reduce(rank, comm, data))
    rank.synchronize()
    return data.tolist()


def with_settings_of_its_own(rank, by_rank):
    """Returns a sum, and what the rank prints when it makes its second communicator."""
    rank.join()
    os.environ.update(by_rank[rank.number])
    with open(rank.folder / f"errors{rank.number}", "w+") as errors:
        os.dup2(errors.fileno(), 2)
        comm, data = rank.join(), rank.on_gpu(np.ones(1, np.float32))
        rank.check(all_reduce(rank, comm, data))
        rank.synchronize()
        errors.seek(0)
        return data.item(), errors.read()


def on_the_per_thread_stream(rank):
    comm, data = rank.join(blocking=0), rank.on_gpu(np.ones(1, np.float32))
    rank.stream = ctypes.c_void_p(2)  # cudaStreamPerThread
    for _ in range(2):
        rank.check(all_reduce(rank, comm, data), comm)
        rank.synchronize()
    return data.tolist()


def sums_with_their_costs(rank):
    """Until there is a file "stop". Returns each different (peak of GPU memory, launches, bits) of a call."""
    values = np.random.default_rng(rank.number).standard_normal(1 << 17).astype(np.float32)
    comm, data, peak, costs = rank.join(), rank.on_gpu(values), ctypes.c_uint64(), set()
    while not rank.meet(b"stop" * (rank.folder / "stop").exists()):
        data[:], before = values, rank.cuda.fake_nccl_launches()
        rank.check(all_reduce(rank, comm, data))
        rank.synchronize()
        rank.driver(
            "fake_memory_use", int(os.environ["LOCAL_RANK"]), ctypes.byref(ctypes.c_uint64()), ctypes.byref(peak)
        )
        costs.add((peak.value, rank.cuda.fake_nccl_launches() - before, zlib.crc32(data)))
        print("summed", flush=True)
    rank.check(rank.nccl.ncclCommDestroy(comm))
    return sorted(costs)
