"""Drawn calls whose data changes every time. Kernels fill and check the buffers, so the host seldom waits."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from theseus_py import device
from theseus_py.check.gpu.data import Case
from theseus_py.check.gpu.kernels import Kernel, words
from theseus_py.check.gpu.world import OurWorld, World
from theseus_py.check.row import BAD, GOOD, Row
from theseus_py.dtypes import DataType, size_of

# Element i is a sum over `terms` ranks from `first + i / each` on, of their element `offset + i % each`. The terms are
# small whole numbers, so that the sum is exact in any order, also in bfloat16. Without `wrong`, it writes the elements.
PATTERN = """
using U64 = unsigned long long;
struct Pattern { void* data; U64* wrong; U64 count, each, first, terms, offset, call, bytes, is_integer; };
THESEUS_KERNEL(pattern, Pattern, p) {
  const unsigned each = (unsigned)p.each, call = (unsigned)p.call;
  for (unsigned i = blockIdx.x * blockDim.x + threadIdx.x; i < p.count; i += gridDim.x * blockDim.x) {
    const unsigned first = (unsigned)p.first + i / each, at = (unsigned)p.offset + i % each;
    int sum = 0;
    for (unsigned rank = first; rank < first + p.terms; ++rank)
      sum += (int)((at + call * 40503u + rank * 977u) * 2654435761u >> 28) - 8;
    const float real = (float)sum;
    unsigned bits = (unsigned)sum;
    if (!p.is_integer) memcpy(&bits, &real, 4);
    unsigned short* const halves = static_cast<unsigned short*>(p.data);
    unsigned* const wholes = static_cast<unsigned*>(p.data);
    if (p.wrong != nullptr) {
      if (p.bytes == 2 ? halves[i] != bits >> 16 : wholes[i] != bits) *p.wrong = p.call;
    } else if (p.bytes == 2) {
      halves[i] = (unsigned short)(bits >> 16);
    } else {
      wholes[i] = bits;
    }
  }
}
"""
_ELEMENTS = (DataType.BFLOAT16, DataType.FLOAT32, DataType.INT32)
_MOST_SHIFT = 8  # elements, which leaves a buffer unaligned
_MOST_BLOCKS = 8  # the other ranks' kernels need the rest of a shared GPU
_BATCH = 200  # calls between two waits


class _Sum(NamedTuple):
    """The fields of Pattern that describe a buffer's values."""

    each: int
    first: int
    terms: int = 1
    offset: int = 0


def _result_of(case: Case, rank: int) -> _Sum | None:
    """None for a rank that receives nothing."""
    each, ranks, root = case.shape(rank).count, case.ranks, case.root
    if case.collective in ("reduce", "gather") and rank != root:
        return None
    return {
        "all_reduce": _Sum(each, 0, ranks),
        "reduce": _Sum(each, 0, ranks),
        "reduce_scatter": _Sum(each, 0, ranks, rank * each),
        "all_gather": _Sum(each, 0),
        "gather": _Sum(each, 0),
        "alltoall": _Sum(each, 0, 1, rank * each),
        "broadcast": _Sum(each, root),
        "scatter": _Sum(each, root, 1, rank * each),
        "sendrecv": _Sum(each, (rank - 1) % ranks),
    }[case.collective]


@dataclass(frozen=True)
class Call:
    """`shifts`: the elements by which the input and the output begin behind an aligned address."""

    case: Case
    in_place: bool = False
    shifts: tuple[int, int] = (0, 0)


class CheckedBuffers:
    """An input and an output of `size` bytes for each rank of one process, on which calls run between two kernels."""

    def __init__(self, devices: Sequence[int], size: int) -> None:
        driver = device.driver()
        self._kernels = {ordinal: Kernel.load(driver, ordinal, "pattern", PATTERN) for ordinal in set(devices)}
        self._threads = min(512, driver.device_info(devices[0])["max_threads"])
        room = size + 4 * _MOST_SHIFT
        self.inputs, self.outputs = ([device.empty(room, np.uint8, each) for each in devices] for _ in range(2))
        self._wrong = [device.from_numpy(np.zeros(1, np.uint64), each) for each in devices]
        self._calls: list[Call] = []
        self._earlier = 0

    def _launch(self, stream: device.Stream, case: Case, at: int, wrong: int, count: int, values: _Sum) -> None:
        number = self._earlier + len(self._calls)
        parameters = words(at, wrong, count, *values, number, size_of(case.element), case.element == DataType.INT32)
        blocks = min(_MOST_BLOCKS, count // self._threads + 1)
        self._kernels[stream.device].launch(blocks, self._threads, parameters, stream.handle)

    def _places(self, call: Call, rank: int) -> tuple[int, int]:
        shape, size = call.case.shape(rank), size_of(call.case.element)
        send = self.inputs[rank].address + call.shifts[0] * size
        if call.in_place and shape.send_offset is not None and shape.receive_offset is not None:
            return send + shape.send_offset * size, send + shape.receive_offset * size
        return send, self.outputs[rank].address + call.shifts[1] * size

    def queue(self, world: World, call: Call) -> None:
        """Queues the call of all ranks, on new data, and the check of its results."""
        self._calls.append(call)
        case = call.case
        places = [self._places(call, rank) for rank in range(case.ranks)]
        for rank, stream in enumerate(world.streams):
            count = case.shape(rank).send
            self._launch(stream, case, places[rank][0], 0, count, _Sum(count, rank))

        def calls() -> None:
            for rank, (send, receive) in enumerate(places):
                world.call(case, rank, send, receive)

        world.run(calls)
        for rank, stream in enumerate(world.streams):
            if values := _result_of(case, rank):
                self._launch(stream, case, places[rank][1], self._wrong[rank].address, case.shape(rank).receive, values)

    def failure(self, world: World) -> str:
        """Waits for the queued calls, and describes one that had a wrong element. Empty if none had."""
        calls, earlier = self._calls, self._earlier
        self._calls, self._earlier = [], earlier + len(calls)
        for rank, (wrong, stream) in enumerate(zip(self._wrong, world.streams, strict=True)):
            if (number := int(wrong.numpy(stream)[0])) > earlier:
                return f"rank {rank} has a wrong element in call {number}, {calls[number - earlier - 1]}"
        return ""


def _draw(draw: random.Random, collectives: Sequence[str], ranks: int, size: int) -> Call:
    """Sizes are spread evenly over the powers of two. Half of the calls are as aligned as a model's are."""
    element, is_aligned = draw.choice(_ELEMENTS), draw.random() < 0.5
    most = size // size_of(element) // ranks
    each = draw.randint(1, max(1, most >> draw.randrange(most.bit_length())))
    if is_aligned and each >= 64:
        each -= each % 64
    case = Case(draw.choice(collectives), ranks, each * ranks, draw.randrange(ranks), element)
    shifts = (0, 0) if is_aligned else (draw.randint(0, _MOST_SHIFT), draw.randint(0, _MOST_SHIFT))
    return Call(case, draw.random() < 0.3, shifts)


def run(way: str, collectives: Sequence[str], ranks: int, size: int, calls: int) -> Iterator[Row]:
    """So many calls of up to `size` bytes on each rank. The ranks take the GPUs in turn, and one thread drives them."""
    world = OurWorld([rank % device.count() for rank in range(ranks)])
    buffers, draw = CheckedBuffers(world.devices, size), random.Random(f"{way}{ranks}")
    start, done, failure = time.perf_counter(), 0, ""
    while done < calls and not failure:
        for _ in range(batch := min(_BATCH, calls - done)):
            buffers.queue(world, _draw(draw, collectives, ranks, size))
        done, failure = done + batch, buffers.failure(world)
    measured = f"{done:,} calls in {time.perf_counter() - start:.1f} s"
    yield Row("drawn calls", f"{ranks} ranks, {way}", BAD if failure else GOOD, measured, note=failure)
    world.close()
