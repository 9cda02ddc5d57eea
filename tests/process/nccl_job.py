"""The ranks of tests/abi/test_auto.py: a program that knows only NCCL and CUDA."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import sys
from collections.abc import Callable
from ctypes import byref, c_void_p
from typing import Any

import numpy as np
from abi.binding import IN_PROGRESS, SUM, Array, Config, Nccl, UniqueId, library_folder, pointer, size

FLOAT = 7
cuda = ctypes.CDLL("libcuda.so.1")
# As a relinked program does. Under `theseus run` the bare name would give the fake, which lacks many functions.
nccl = Nccl(library_folder())
# By its path, as PyTorch loads it: its calls of its own functions then lead to the preloaded library.
real_nccl = ctypes.CDLL(f"{os.environ['LD_LIBRARY_PATH'].split(':')[1]}/libnccl.so.2")


def say(kind: str, **values: Any) -> None:
    print(json.dumps({"kind": kind, **values}), flush=True)


def use_gpu(number: int) -> None:
    """What cudaSetDevice does."""
    context = c_void_p()
    assert cuda.cuInit(0) == cuda.cuDevicePrimaryCtxRetain(byref(context), number) == cuda.cuCtxSetCurrent(context) == 0


def new_stream() -> c_void_p:
    stream = c_void_p()
    assert cuda.cuStreamCreateWithPriority(byref(stream), 1, 0) == 0
    return stream


def on_gpu(values: Any) -> Array:
    """Floats in the current GPU's memory, which on the fake machine the processor can reach too."""
    memory, count = c_void_p(), len(values)
    assert cuda.cuMemAlloc_v2(byref(memory), size(4 * count)) == 0
    array = np.ctypeslib.as_array(ctypes.cast(memory, ctypes.POINTER(ctypes.c_float)), (count,))
    array[:] = values
    return array


class Rank:
    """A communicator and its stream."""

    def __init__(self, comm: c_void_p, rank: int, ranks: int) -> None:
        self.comm, self.rank, self.ranks = comm, rank, ranks
        self.stream: c_void_p | None = None

    @classmethod
    def join(cls, rank: int, ranks: int, blocking: bool = True) -> Rank:
        if rank == 0:
            say("id", id=bytes(unique_id := nccl.unique_id()).hex())
        else:
            unique_id = UniqueId.from_buffer_copy(bytes.fromhex(json.loads(input())["id"]))
        config, self = Config.default(), cls(c_void_p(), rank, ranks)
        config.blocking = int(blocking)
        self.check(nccl.ncclCommInitRankConfig(byref(self.comm), ranks, unique_id, rank, byref(config)))
        return self

    def check(self, result: int) -> None:
        state = ctypes.c_int(result)
        while state.value == IN_PROGRESS:
            nccl.check(nccl.ncclCommGetAsyncError(self.comm, byref(state)))
        nccl.check(state.value)

    def call(self, name: str, send: Array, recv: Array, count: int, *more: int) -> None:
        self.check(getattr(nccl, name)(pointer(send), pointer(recv), size(count), FLOAT, *more, self.comm, self.stream))

    def all_reduce(self, data: Array, op: int = SUM) -> None:
        self.call("ncclAllReduce", data, data, len(data), op)

    def transfer(self, name: str, data: Array, peer: int) -> None:
        self.check(getattr(nccl, name)(pointer(data), size(len(data)), FLOAT, peer, self.comm, self.stream))

    def expect(self, data: Array, values: Any) -> None:
        assert self.stream is None or cuda.cuStreamSynchronize(self.stream) == 0
        assert (data == values).all(), (data, values)

    def end(self) -> None:
        self.check(nccl.ncclCommDestroy(self.comm))


def exercise(own: Rank, make: Callable[[Any], Array]) -> None:
    """Each kind of call, on two ranks."""
    rank = own.rank
    own.all_reduce(data := make(np.arange(100) + rank))
    own.expect(data, 2 * np.arange(100) + 1)
    own.call("ncclAlltoAll", make([rank, rank + 10]), swapped := make([0, 0]), 1)
    own.expect(swapped, [10 * rank, 10 * rank + 1])
    for factor, residence in ((np.float32([3]), 1), (make([3]), 0)):
        op = ctypes.c_int()
        nccl.check(nccl.ncclRedOpCreatePreMulSum(byref(op), pointer(factor), FLOAT, residence, own.comm))
        own.all_reduce(data := make([1 + rank]), op.value)
        own.expect(data, 9)
        nccl.check(nccl.ncclRedOpDestroy(op, own.comm))
    sent, received, gathered = make([rank + 5]), make([0]), make([0, 0])
    nccl.check(nccl.ncclGroupStart())
    own.transfer("ncclRecv", received, 1 - rank)
    own.call("ncclAllGather", sent, gathered, 1)
    own.transfer("ncclSend", sent, 1 - rank)
    own.check(nccl.ncclGroupEnd())
    own.expect(received, 6 - rank)
    own.expect(gathered, [5, 6])


def on_host(values: Any) -> Array:
    return np.array(values, np.float32)


def training(rank: int, ranks: int, blocking: bool = True, cuda_first: bool = True) -> None:
    """A send comes first, in which not all ranks need take part. Then calls on both kinds of memory, and a child."""
    if cuda_first:
        use_gpu(rank)
    own = Rank.join(rank, ranks, blocking)
    use_gpu(rank)
    own.stream = new_stream()
    own.transfer("ncclRecv" if rank else "ncclSend", data := on_gpu([7 + rank]), 1 - rank)
    own.expect(data, 7)
    handle = c_void_p()
    nccl.check(nccl.ncclCommRegister(own.comm, pointer(data), size(4), byref(handle)))
    exercise(own, on_gpu)
    registered = real_nccl.fakeNcclRegistered()
    nccl.check(nccl.ncclCommDeregister(own.comm, handle))
    assert (registered, real_nccl.fakeNcclRegistered()) == (real_nccl.fakeNcclCalls() > 0, 0)
    on_nccl = real_nccl.fakeNcclCalls()
    exercise(own, on_host)
    assert real_nccl.fakeNcclCalls() == on_nccl
    child = Rank(c_void_p(), rank, ranks)
    child.check(nccl.ncclCommSplit(own.comm, 0, 0, byref(child.comm), None))
    child.stream = own.stream
    child.all_reduce(data := on_gpu([1]))
    child.expect(data, 2)
    child.end()
    own.end()
    say("done", on_nccl=on_nccl)


def allocated(count: int) -> Array:
    memory = c_void_p()
    nccl.check(nccl.ncclMemAlloc(byref(memory), size(4 * count)))
    return np.ctypeslib.as_array(ctypes.cast(memory, ctypes.POINTER(ctypes.c_float)), (count,))


def host_only(rank: int, ranks: int, gpu: int | None) -> None:
    """`gpu`: one that all ranks use for something else. ncclMemAlloc is called before that."""
    shared = allocated(8)
    if gpu is not None:
        use_gpu(gpu)
    own = Rank.join(rank, ranks)
    exercise(own, on_host)
    shared[:] = 1
    own.all_reduce(shared)
    own.expect(shared, 2)
    nccl.check(nccl.ncclMemFree(pointer(shared)))
    own.end()
    say("done")


def first_error(rank: int, ranks: int, blocking: bool = True) -> None:
    use_gpu(rank)
    own = Rank.join(rank, ranks, blocking)
    data = on_gpu([1])
    code = nccl.ncclAllReduce(pointer(data), pointer(data), size(1), FLOAT, SUM, own.comm, None)
    message = nccl.last_error()
    exercise(own, on_host)
    say("done", code=code, message=message)


def alternate(own: Rank, data: Array, streams: list[c_void_p]) -> None:
    """Broadcast, AllReduce, twice, each on another stream: x of rank 1 becomes 4 x."""
    for step in range(4):
        own.stream = streams[step % len(streams)]
        own.all_reduce(data) if step % 2 else own.call("ncclBroadcast", data, data, len(data), 1)


def mixed_libraries(rank: int, ranks: int) -> None:
    """Calls that depend on each other: across streams, in a group, and in a graph."""
    use_gpu(rank)
    own, streams, data = Rank.join(rank, ranks), [new_stream() for _ in range(3)], on_gpu([rank] * 50)
    alternate(own, data, streams)
    own.expect(data, 4)
    nccl.check(nccl.ncclGroupStart())
    alternate(own, data, streams)
    nccl.check(nccl.ncclGroupEnd())
    own.expect(data, 16)
    graph = c_void_p()
    assert cuda.cuStreamBeginCapture(streams[0], 0) == 0
    alternate(own, data, streams[:1])
    assert cuda.cuStreamEndCapture(streams[0], byref(graph)) == 0
    assert cuda.cuGraphLaunch(graph, streams[0]) == cuda.cuGraphLaunch(graph, streams[0]) == 0
    alternate(own, data, streams[1:])
    own.expect(data, 1024)
    own.end()
    say("done", on_nccl=real_nccl.fakeNcclCalls())


def one_thread(_rank: int, _ranks: int, cuda_first: bool) -> None:
    """ncclCommInitAll, and one group with the calls of both ranks."""
    say("id", id="")
    if cuda_first:
        use_gpu(0)
    comms = (c_void_p * 2)()
    nccl.check(nccl.ncclCommInitAll(comms, 2, None))
    ranks = []
    for rank in range(2):
        use_gpu(rank)
        ranks.append((Rank(c_void_p(comms[rank]), rank, 2), on_gpu([rank] * 50), [new_stream()]))
    nccl.check(nccl.ncclGroupStart())
    for own, data, streams in ranks:
        alternate(own, data, streams)
    nccl.check(nccl.ncclGroupEnd())
    for own, data, _ in ranks:
        use_gpu(own.rank)
        own.expect(data, 4)
    for own, _, _ in ranks:
        own.end()
    say("done", on_nccl=real_nccl.fakeNcclCalls())


def abandoned(rank: int, ranks: int) -> None:
    """Rank 1 never calls. Rank 0 has kernels of both libraries waiting, and aborts."""
    use_gpu(rank)
    own, stream, data = Rank.join(rank, ranks), new_stream(), on_gpu([1])
    alternate(own, data, [stream])
    own.expect(data, 4)
    if rank == 0:
        alternate(own, data, [stream])
    else:
        input()
    nccl.check(nccl.ncclCommAbort(own.comm))
    assert cuda.cuStreamSynchronize(stream) == 0
    say("done")


def both_memories(rank: int, ranks: int, cuda_first: bool) -> None:
    """Enough calls on each kind of memory for several agreements, in changing proportions."""
    if cuda_first:
        use_gpu(rank)
    own = Rank.join(rank, ranks)
    for _ in range(50):
        own.all_reduce(on_host([1]))
    use_gpu(rank)
    own.stream, arrays = new_stream(), (on_host([0] * 64), on_gpu([0] * 64))
    for number in range(400):
        data = arrays[number % 3 == 0 if number < 200 else number % 7 != 0]
        data[:] = number + rank
        own.all_reduce(data)
        own.expect(data, 2 * number + 1)
    own.end()
    say("done")


def alone_on_the_gpu(rank: int, ranks: int, aborts: bool) -> None:
    """The communicator begins on host memory, and only rank 0 passes it GPU memory."""
    own = Rank.join(rank, ranks, blocking=not aborts)
    code = message = None
    if rank == 0:
        use_gpu(0)
        code = nccl.ncclSend(pointer(on_gpu([1])), size(1), FLOAT, 1, own.comm, None)
        message = nccl.last_error()
    else:
        input()
    nccl.check(nccl.ncclCommAbort(own.comm))
    say("done", code=code, message=message)


def dies_inside_nccl(rank: int, ranks: int) -> None:
    """At the first GPU call, rank 1 fails to join NCCL and is then killed, while rank 0 waits for it there."""
    own = Rank.join(rank, ranks)
    if rank == 1:
        os.putenv("FAKE_NCCL_FAIL", "ncclCommInitRank")
        signal.alarm(2)
    use_gpu(rank)
    data = on_gpu([1])
    nccl.ncclAllReduce(pointer(data), pointer(data), size(1), FLOAT, SUM, own.comm, None)
    say("done", message=nccl.last_error())
    os._exit(0)  # a thread is left behind in NCCL


def left_alone_on_the_gpu(rank: int, ranks: int, ending: str) -> None:
    """Rank 1 ends its communicator in place of the first GPU call."""
    own = Rank.join(rank, ranks)
    if rank == 1:
        nccl.check(getattr(nccl, ending)(own.comm))
        return
    use_gpu(0)
    data = on_gpu([1])
    code = nccl.ncclAllReduce(pointer(data), pointer(data), size(1), FLOAT, SUM, own.comm, None)
    say("done", code=code, message=nccl.last_error())


def dies_beside_another_start(rank: int, ranks: int) -> None:
    """Rank 0 makes its first GPU calls with ranks 1 and 2 in one group. Rank 1 dies as in dies_inside_nccl."""
    world, pairs = Rank.join(rank, ranks), []
    for other in (1, 2):
        nccl.check(nccl.ncclCommSplit(world.comm, 0 if rank in (0, other) else -1, 0, byref(pair := c_void_p()), None))
        pairs += [pair] if pair else []
    use_gpu(rank % 2)
    data = on_gpu([1])
    world.all_reduce(on_host([1]))
    if rank == 1:
        os.putenv("FAKE_NCCL_FAIL", "ncclCommInitRank")
        signal.alarm(2)
    if rank == 2:
        input()
        data = on_host([1])
    nccl.check(nccl.ncclGroupStart())
    for pair in pairs:
        nccl.ncclAllReduce(pointer(data), pointer(data), size(1), FLOAT, SUM, pair, None)
    say("done", code=nccl.ncclGroupEnd(), message=nccl.last_error())
    input()  # the end of this process would tell the others too


def repeating(rank: int, ranks: int) -> None:
    """Runs as many AllReduces as it is told to, and reports how many of them the real NCCL got."""
    use_gpu(rank % 2)
    own, buffer = Rank.join(rank, ranks), on_gpu(np.zeros(1 << 18))
    own.stream = new_stream()
    for line in sys.stdin:
        order, before = json.loads(line), real_nccl.fakeNcclCalls()
        data = buffer[: order["count"]]
        for number in range(order["times"]):
            data[:] = number + rank
            own.all_reduce(data)
            own.expect(data, ranks * number + sum(range(ranks)))
        say("done", on_nccl=real_nccl.fakeNcclCalls() - before)


def checking(rank: int, ranks: int) -> None:
    """As `repeating`, with values that show any defect, and reports errors. An order may have a `factor`."""
    use_gpu(rank % 2)
    own, buffer = Rank.join(rank, ranks), on_gpu(np.zeros(1 << 18))
    own.stream, number = new_stream(), 0
    for line in sys.stdin:
        order, before, op = json.loads(line), real_nccl.fakeNcclCalls(), ctypes.c_int(SUM)
        data, factor, wrong = buffer[: order["count"]], np.float32([order.get("factor", 1)]), 0
        if "factor" in order:
            nccl.check(nccl.ncclRedOpCreatePreMulSum(byref(op), pointer(factor), FLOAT, 1, own.comm))
        for _ in range(order["times"]):
            values = np.random.default_rng(number := number + 1).integers(1 << 20, size=(ranks, len(data)))
            data[:] = values[rank]
            nccl.ncclAllReduce(pointer(data), pointer(data), size(len(data)), FLOAT, op, own.comm, own.stream)
            if order.get("waits", True):
                assert cuda.cuStreamSynchronize(own.stream) == 0
                wrong += int((data != values.sum(0) * factor).any())
        nccl.ncclCommGetAsyncError(own.comm, byref(error := ctypes.c_int()))
        untouched = bool((data == values[rank]).all())
        say("done", on_nccl=real_nccl.fakeNcclCalls() - before, wrong=wrong, error=error.value, untouched=untouched)


if __name__ == "__main__":
    globals()[sys.argv[1]](int(sys.argv[2]), int(sys.argv[3]), **json.loads(sys.argv[4]))
