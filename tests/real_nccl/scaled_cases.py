"""The ranks of test_pat_guard.py and test_one_rank_guard.py."""

import os
import sys
from ctypes import byref, c_int, c_void_p

import numpy as np
from abi.binding import AVG, SUM, CollConfig, Config, pointer, size

from real_nccl.rank import with_values

TYPES = {"int32": 2, "float16": 6, "float32": 7}
BLOCK = 259


class Scatter:
    """A ReduceScatter of small numbers, whose results are exact."""

    def __init__(self, rank, comm, dtype="float32", op=AVG, factor=None, in_place=False, block=BLOCK, **options):
        self.rank, self.comm, self.op, self.options = rank, comm, op, options
        own, ranks = c_int(), c_int()
        rank.check(rank.nccl.ncclCommUserRank(comm, byref(own)))
        rank.check(rank.nccl.ncclCommCount(comm, byref(ranks)))
        own, ranks = own.value, ranks.value
        numbers, part = np.arange(ranks * block) % 13 * 2, slice(own * block, (own + 1) * block)
        self.data = rank.on_gpu((numbers * (own + 1)).astype(dtype))
        self.result = self.data[part] if in_place else rank.on_gpu(np.zeros(block, dtype))
        self.sum = numbers[part] * ranks * (ranks + 1) // 2
        self.expected = self.sum / ranks if factor is None else self.sum * factor

    def issue(self):
        nccl, dtype = self.rank.nccl, TYPES[self.data.dtype.name]
        count = size(len(self.result))
        arguments = pointer(self.data), pointer(self.result), count, dtype, self.op, self.comm, self.rank.stream
        if self.options:
            return nccl.ncclReduceScatterConfig(*arguments, with_values(CollConfig.default(), self.options))
        return nccl.ncclReduceScatter(*arguments)

    def verdict(self):
        self.rank.synchronize()
        return (
            "right" if (self.result == self.expected).all() else "sum" if (self.result == self.sum).all() else "wrong"
        )

    def run(self):
        self.rank.check(self.issue(), self.comm)
        return self.verdict()


def in_other_ways(rank, comm, blocking):
    yield "in place", Scatter(rank, comm, in_place=True).run()
    yield "options", Scatter(rank, comm, maxCTAs=1).run()
    yield "asks for PAT", Scatter(rank, comm, algSelection=b"PAT").run()
    yield "falls back", Scatter(rank, comm, algSelection=b"NVLS", forceAlgSelection=0).run()
    calls = [Scatter(rank, comm) for _ in range(3)]
    rank.check(rank.nccl.ncclGroupStart())
    rank.check(calls[0].issue()), rank.check(calls[1].issue())
    rank.check(rank.nccl.ncclGroupEnd(), comm)
    with rank.captured(rank.stream) as graph:
        rank.check(calls[2].issue(), comm)
    rank.driver("cuGraphLaunch", graph, rank.stream)
    yield from zip(("first of a group", "second of a group", "graph"), (each.verdict() for each in calls), strict=True)
    rank.driver("cuGraphDestroy", graph)
    child, config = c_void_p(), with_values(Config.default(), {"blocking": blocking})
    rank.check(rank.child_of(rank.nccl.ncclCommSplit(comm, 0, rank.number, byref(child), config), comm, child))
    yield "split", Scatter(rank, child).run()
    rank.check(rank.nccl.ncclCommDestroy(child))


def redirect_output(rank):
    """Returns the file that gets all that NCCL and Theseus say."""
    said = rank.folder / f"said{rank.number}"
    sys.stderr = sys.stdout = os.fdopen(os.dup(1), "w")
    os.dup2(os.open(said, os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2), os.dup2(2, 1)
    return said


def verdicts(rank, every_way=False, blocking=1):
    """Returns a verdict by case, and the output."""
    said = redirect_output(rank)
    comm, op, three = rank.join(blocking=blocking, splitShare=1), c_int(), np.float32([3])
    assert Scatter(rank, comm, op=SUM, factor=1).run() == "right"
    found = {dtype: Scatter(rank, comm, dtype).run() for dtype in TYPES}
    rank.check(rank.nccl.ncclRedOpCreatePreMulSum(byref(op), pointer(three), TYPES["float32"], 1, comm))
    found["PreMulSum"] = Scatter(rank, comm, op=op.value, factor=3).run()
    if every_way:
        found.update(in_other_ways(rank, comm, blocking))
    rank.check(rank.nccl.ncclCommDestroy(comm))
    return found, said.read_text()


def average_of(rank, block):
    comm = rank.join()
    verdict = Scatter(rank, comm, block=block).run()
    rank.check(rank.nccl.ncclCommDestroy(comm))
    return verdict


def after_a_shrink(rank, shares):
    comm, child, verdict = rank.join(shrinkShare=shares), c_void_p(), None
    if rank.number > 0:
        rank.check(rank.nccl.ncclCommShrink(comm, byref(c_int(0)), 1, byref(child), None, 0))
        verdict = Scatter(rank, child).run()
        rank.check(rank.nccl.ncclCommDestroy(child))
    rank.meet()
    rank.check(rank.nccl.ncclCommDestroy(comm))
    return verdict


def rounded_average(rank):
    comm = rank.join()
    call = Scatter(rank, comm)
    call.data[:] = np.random.default_rng(rank.number).normal(size=len(call.data))
    call.run()
    rank.check(rank.nccl.ncclCommDestroy(comm))
    return call.result.tolist()


def wrong_elements_on_one_rank(rank, calls, blocking):
    """Returns their number for each call, with the element behind the buffer, and the output. Factor 1 is Avg."""
    said, comm, wrong = redirect_output(rank), rank.join(blocking=blocking), []
    for function, dtype, count, factor, in_place in calls:
        data, op = rank.on_gpu((np.arange(count + 1) % 13 + 1).astype(dtype)), c_int(AVG)
        result = data if in_place else rank.on_gpu(np.zeros_like(data))
        expected, scalar = np.append(data[:-1] * factor, result[-1]), np.array([factor], dtype)
        if factor != 1:
            rank.check(rank.nccl.ncclRedOpCreatePreMulSum(byref(op), pointer(scalar), TYPES[dtype], 1, comm))
        root = [0] if function == "Reduce" else []
        arguments = pointer(data), pointer(result), size(count), TYPES[dtype], op, *root, comm, rank.stream
        rank.check(getattr(rank.nccl, f"nccl{function}")(*arguments), comm)
        rank.synchronize()
        wrong.append(int((result != expected).sum()))
    rank.check(rank.nccl.ncclCommDestroy(comm))
    return wrong, said.read_text()
