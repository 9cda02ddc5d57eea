"""What programs do with NCCL's C API and a real driver. Each situation is the life of one of two ranks."""

from __future__ import annotations

import contextlib
import ctypes
import os
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from ctypes import byref, c_int, c_size_t, c_uint, c_uint64, c_void_p
from typing import Any

import numpy as np

from theseus_py import device
from theseus_py.check.gpu.behaviour import expect, held
from theseus_py.check.gpu.graphs import cuda
from theseus_py.check.gpu.world import NcclWorld, Refused
from theseus_py.check.row import LEFT_OUT, Row
from theseus_py.drop_in import library_path
from theseus_py.dtypes import DataType, RedOp

RANKS = 2
_SMALL, _LARGE = 1000, 300_001
_PAGE = 2 << 20  # of mapped memory
_GLOBAL_CAPTURE, _NON_BLOCKING, _NO_TIMING = 0, 1, 2


def _made(name: str, *arguments: Any) -> c_void_p:
    """The handle or address that a function of the driver writes to its first argument."""
    handle = c_void_p()
    cuda(name, byref(handle), *arguments)
    return handle


class Rank:
    """A communicator, a stream, and sums of float32 in place."""

    def __init__(self, is_ours: bool) -> None:
        self.gpu = int(os.environ["RANK"]) % device.count()
        self.world = NcclWorld([self.gpu], str(library_path()) if is_ours else "", is_seated=True)
        self.number, self.comm = self.world.first_rank, c_void_p(self.world.handles[0])
        self.stream = c_void_p(self.world.streams[0].handle)

    def floats(self, count: int) -> int:
        return device.driver().allocate(self.gpu, 4 * count)

    def put(self, at: int, count: int, value: float) -> None:
        values = np.full(count, value, np.float32)
        cuda("cuMemcpyAsync", c_void_p(at), c_void_p(values.ctypes.data), c_size_t(4 * count), self.stream)
        cuda("cuStreamSynchronize", self.stream)

    def get(self, at: int, count: int) -> set[float]:
        values = np.empty(count, np.float32)
        self.world.streams[0].synchronize()
        cuda("cuMemcpyAsync", c_void_p(values.ctypes.data), c_void_p(at), c_size_t(4 * count), self.stream)
        cuda("cuStreamSynchronize", self.stream)
        return set(np.unique(values).tolist())

    def holds(self, at: int, count: int, value: float) -> None:
        expect((found := self.get(at, count)) == {value}, f"a buffer holds {sorted(found)[:4]} instead of {value}")

    def sum(self, at: int, count: int, stream: c_void_p | None = None, comm: c_void_p | None = None) -> None:
        last = comm or self.comm, stream or self.stream
        self.world.ask("ncclAllReduce", c_void_p(at), c_void_p(at), c_size_t(count), DataType.FLOAT32, RedOp.SUM, *last)

    def checked_sum(self, at: int, count: int, comm: c_void_p | None = None) -> None:
        self.put(at, count, self.number + 1)
        self.sum(at, count, comm=comm)
        self.holds(at, count, 3)

    @contextlib.contextmanager
    def capture(self) -> Iterator[c_void_p]:
        """Yields the graph, which can be launched after the block. Any thread's illegal call spoils the capture."""
        graph, executable = c_void_p(), c_void_p()
        cuda("cuStreamBeginCapture_v2", self.stream, _GLOBAL_CAPTURE)
        yield executable
        cuda("cuStreamEndCapture", self.stream, byref(graph))
        cuda("cuGraphInstantiateWithFlags", byref(executable), graph, c_uint64(0))


def graphs(rank: Rank) -> None:
    """Two graphs capture the first calls of their sizes on two streams, and alternate with eager calls."""
    side, (fork, join) = device.Stream(rank.gpu), (_made("cuEventCreate", _NO_TIMING) for _ in range(2))
    small, large, both, made = rank.floats(_SMALL), rank.floats(_LARGE), rank.floats(_SMALL), []
    rank.checked_sum(both, 10)
    for at, count in ((small, _SMALL), (large, _LARGE)):
        rank.sum(both, 10, c_void_p(side.handle))  # it is in flight when the capture begins
        with rank.capture() as graph:
            cuda("cuEventRecordWithFlags", fork, rank.stream, 0)
            cuda("cuStreamWaitEvent", c_void_p(side.handle), fork, 0)
            rank.sum(at, count, c_void_p(side.handle))
            time.sleep(0.25)  # the library's threads poll meanwhile
            rank.sum(both, _SMALL)
            cuda("cuEventRecordWithFlags", join, c_void_p(side.handle), 0)
            cuda("cuStreamWaitEvent", rank.stream, join, 0)
        made.append(graph)
    side.synchronize()
    results = ((small, _SMALL, 2**8), (large, _LARGE, 2**4), (both, _SMALL, 2**8))
    for at, count, _ in results:
        rank.put(at, count, 1)
    for _ in range(4):
        for graph in made:
            cuda("cuGraphLaunch", graph, rank.stream)
        rank.sum(small, _SMALL)
    for each in results:
        rank.holds(*each)


def mapped_memory(rank: Rank) -> None:
    """A buffer spans two mappings, as in PyTorch's expandable segments, and the calling thread has no context."""
    pinned, on_device, read_write = 1, 1, 3
    base = _made("cuMemAddressReserve", c_size_t(8 * _PAGE), c_size_t(0), c_uint64(0), c_uint64(0)).value or 0
    for at in (c_void_p(base), c_void_p(base + _PAGE)):
        memory = _made("cuMemCreate", c_size_t(_PAGE), (c_int * 8)(pinned, 0, on_device, rank.gpu), c_uint64(0))
        cuda("cuMemMap", at, c_size_t(_PAGE), c_size_t(0), memory, c_uint64(0))
        cuda("cuMemSetAccess", at, c_size_t(_PAGE), (c_int * 3)(on_device, rank.gpu, read_write), c_size_t(1))
    across = base + _PAGE - _LARGE // 2 * 4
    rank.checked_sum(across, _LARGE)
    (caller := threading.Thread(target=rank.sum, args=(across, _LARGE))).start()
    caller.join()
    rank.holds(across, _LARGE, 6)


def pooled_memory(rank: Rank) -> None:
    """Buffers come from a stream's pool, or are allocated by a graph."""
    size, one = c_size_t(4 * _LARGE), 0x3F800000
    rank.checked_sum(_made("cuMemAllocAsync", size, rank.stream).value or 0, _LARGE)
    result = rank.floats(_LARGE)
    with rank.capture() as graph:
        at = _made("cuMemAllocAsync", size, rank.stream)
        cuda("cuMemsetD32Async", at, one, c_size_t(_LARGE), rank.stream)
        rank.sum(at.value or 0, _LARGE)
        cuda("cuMemcpyAsync", c_void_p(result), at, size, rank.stream)
        cuda("cuMemFreeAsync", at, rank.stream)
    cuda("cuGraphLaunch", graph, rank.stream)
    rank.holds(result, _LARGE, 2)


def registered_memory(rank: Rank) -> None:
    """Sums run in a registered buffer of ncclMemAlloc, which is then deregistered and freed."""
    count, turns, memory, handle = 1 << 20, 5, c_void_p(), c_void_p()
    rank.world.ask("ncclMemAlloc", byref(memory), c_size_t(4 * count * turns))
    rank.world.ask("ncclCommRegister", rank.comm, memory, c_size_t(4 * count * turns), byref(handle))
    for turn in range(turns):
        rank.checked_sum((memory.value or 0) + 4 * count * turn, count)
    rank.world.ask("ncclCommDeregister", rank.comm, handle)
    small = rank.floats(_SMALL)
    rank.checked_sum(small, _SMALL)
    rank.world.ask("ncclMemFree", memory)
    rank.checked_sum(small, _SMALL)


def green_context(rank: Rank) -> None:
    """A sum, and a group of two, run on a stream that has only eight SMs."""
    count, of_sms, default_stream = 2 << 20, 1, 1
    whole, part, rest = ((c_uint * 128)() for _ in range(3))
    cuda("cuDeviceGetDevResource", rank.gpu, whole, of_sms)
    cuda("cuDevSmResourceSplitByCount", part, byref(c_uint(1)), whole, rest, 0, 8)
    context = _made("cuGreenCtxCreate", _made("cuDevResourceGenerateDesc", part, 1), rank.gpu, default_stream)
    green, buffers = _made("cuGreenCtxStreamCreate", context, _NON_BLOCKING, 0), [rank.floats(count) for _ in range(2)]
    rank.checked_sum(buffers[0], count)
    for used in (buffers[:1], buffers):
        for at in used:
            rank.put(at, count, 1)
        rank.world.ask("ncclGroupStart")
        for at in used:
            rank.sum(at, count, green)
        rank.world.ask("ncclGroupEnd")
        cuda("cuStreamSynchronize", green)
        for at in used:
            rank.holds(at, count, 2)


def host_time(rank: Rank) -> str:
    """The host's time for a small sum, called through ctypes."""
    at, spent = rank.floats(_SMALL), []
    rank.checked_sum(at, _SMALL)
    for _ in range(3):
        rank.put(at, _SMALL, 1)
        with held(device.driver(), rank.world.streams[0].handle):
            for _ in range(40):
                start = time.perf_counter()
                rank.sum(at, _SMALL)
                spent.append(time.perf_counter() - start)
        rank.holds(at, _SMALL, 2**40)
    return f"{statistics.median(spent) * 1e6:.1f} us"


def dead_peer(rank: Rank) -> None:
    """A rank dies between sums. The other gets an error, aborts, and goes on using its GPU."""
    count, error = 1 << 20, c_int()
    rank.checked_sum(at := rank.floats(count), count)
    if rank.number == 1:
        threading.Timer(0.3, os._exit, [0]).start()
    with contextlib.suppress(Refused):
        while not error.value:
            rank.sum(at, count)
            while not (rank.world.streams[0].done() or error.value):
                rank.world.ask("ncclCommGetAsyncError", rank.comm, byref(error))
    rank.world.close()
    rank.put(at, _SMALL, 5)
    rank.holds(at, _SMALL, 5)


def abort_and_exit(rank: Rank) -> None:
    """While its kernels wait for a peer, a rank aborts one communicator, and exits without destroying the other."""
    at, child = rank.floats(_SMALL), c_void_p()
    rank.world.ask("ncclCommSplit", rank.comm, 0, rank.number, byref(child), None)
    rank.checked_sum(at, _SMALL, child)
    rank.put(at, 1, os.getpid() if rank.number == 0 else 0)
    rank.sum(at, 1)
    (first,) = rank.get(at, 1)
    if rank.number == 1:
        while os.path.exists(f"/proc/{first:.0f}/exe"):
            time.sleep(0.01)
        return
    rank.sum(at, _SMALL, comm=child)
    time.sleep(0.2)
    rank.world.ask("ncclCommAbort", child)
    rank.world.streams[0].synchronize()
    rank.sum(at, _SMALL)
    time.sleep(0.2)
    expect(not rank.world.streams[0].done(), "a sum has not waited for its peer")
    ctypes.CDLL(None).exit(0)  # with the exit handlers of the driver and the libraries


ALL: list[Callable[[Rank], str | None]] = [
    graphs,
    mapped_memory,
    pooled_memory,
    registered_memory,
    green_context,
    host_time,
    dead_peer,
    abort_and_exit,
]


def live(number: int, is_ours: bool) -> Iterator[Row]:
    """A part: one rank in a situation of ALL."""
    rank = Rank(is_ours)
    try:
        yield Row("", "", measured=ALL[number](rank) or "")
    except AttributeError as error:
        if "undefined symbol" not in str(error):
            raise
        yield Row("", "", LEFT_OUT, note=f"the driver has no {str(error).split()[-1]}")
