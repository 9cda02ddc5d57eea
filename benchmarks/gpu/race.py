"""One process of gpu_race: all ranks on the real NCCL and on our kernels, timed in turn on the same buffers."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Callable, Iterator, Sequence
from ctypes import byref, c_void_p
from functools import partial

from theseus_py import device
from theseus_py.check.gpu.behaviour import held
from theseus_py.check.gpu.data import Case
from theseus_py.check.gpu.drawn import Call, CheckedBuffers
from theseus_py.check.gpu.graphs import CudaGraphs, cuda
from theseus_py.check.gpu.world import NcclWorld
from theseus_py.check.row import BAD, GOOD, Row
from theseus_py.drop_in import library_path
from theseus_py.dtypes import DataType, size_of

NCCL, OURS = "NCCL", "ours"
_ELEMENT = DataType.BFLOAT16
_BYTES_OF_A_SAMPLE, _FEWEST_CALLS, _MOST_CALLS = 128 << 20, 2, 40


def _event(ordinal: int) -> c_void_p:
    device.set_current(ordinal)
    cuda("cuEventCreate", byref(event := c_void_p()), 0)
    return event


class _Clock:
    """Times work of all ranks that is queued whole before any of it begins, so that the host's speed does not count."""

    def __init__(self, streams: Sequence[device.Stream]) -> None:
        self._streams = streams
        self._spans = [(_event(each.device), _event(each.device)) for each in streams]
        self._gate, self._opened = device.Stream(0), _event(0)

    def run(self, works: Sequence[Callable[[], object]]) -> tuple[float, float]:
        """Returns the seconds of the slowest rank on its GPU, and a rank's mean seconds on the host."""
        host = 0.0
        device.set_current(0)
        with held(device.driver(), self._gate.handle):
            cuda("cuEventRecordWithFlags", self._opened, c_void_p(self._gate.handle), 0)
            for stream, (begin, end), work in zip(self._streams, self._spans, works, strict=True):
                device.set_current(stream.device)
                cuda("cuStreamWaitEvent", c_void_p(stream.handle), self._opened, 0)
                cuda("cuEventRecordWithFlags", begin, c_void_p(stream.handle), 0)
                start = time.perf_counter()
                work()
                host += time.perf_counter() - start
                cuda("cuEventRecordWithFlags", end, c_void_p(stream.handle), 0)
        longest, milliseconds = 0.0, ctypes.c_float()
        for begin, end in self._spans:
            cuda("cuEventSynchronize", end)
            cuda("cuEventElapsedTime", byref(milliseconds), begin, end)
            longest = max(longest, milliseconds.value * 1e-3)
        return longest, host / len(works)


def _free_bytes() -> int:
    free, total = ctypes.c_size_t(), ctypes.c_size_t()
    cuda("cuMemGetInfo_v2", byref(free), byref(total))
    return free.value


def _calls_of(world: NcclWorld, buffers: CheckedBuffers, case: Case, calls: int) -> list[Callable[[], None]]:
    """By rank, a function that makes so many calls. Their arguments are converted beforehand."""

    def repeat(call: Callable[[], int]) -> None:
        for _ in range(calls):
            if code := call():
                raise RuntimeError(f"{case} has returned {code}")

    places = zip(buffers.inputs, buffers.outputs, strict=True)
    return [partial(repeat, world.bound(case, rank, a.address, b.address)) for rank, (a, b) in enumerate(places)]


def _replays_of(works: Sequence[Callable[[], None]], streams: Sequence[device.Stream]) -> list[Callable[[], None]]:
    replays: list[Callable[[], None]] = []
    for work, stream in zip(works, streams, strict=True):
        graphs = CudaGraphs(device.driver(), stream.device)
        graphs.begin(stream.handle)
        work()
        replays.append(partial(graphs.replay, graphs.end(stream.handle), stream.handle))
    return replays


def _open(library: str, devices: Sequence[int], buffers: CheckedBuffers) -> tuple[NcclWorld, dict[str, float]]:
    free, start = _free_bytes(), time.perf_counter()
    world = NcclWorld(devices, library)
    device.set_current(0)
    buffers.queue(world, Call(Case("all_reduce", len(devices), len(devices))))
    buffers.failure(world)
    return world, {"start": time.perf_counter() - start, "memory": (free - _free_bytes()) / devices.count(0)}


def measure(
    ranks: int, collectives: Sequence[str], sizes: Sequence[int], rounds: int, nccl: str, modes: Sequence[str]
) -> Iterator[Row]:
    """A part. Each row has the seconds of a call in every round, by library and figure. `nccl`: empty for none."""
    devices = [rank % device.count() for rank in range(ranks)]
    buffers, worlds = CheckedBuffers(devices, max(*sizes, 4 * ranks)), dict[str, NcclWorld]()
    device.set_current(0)
    for name, library in {NCCL: nccl, OURS: str(library_path())}.items():
        if library:
            worlds[name], values = _open(library, devices, buffers)
            yield Row(name, "set-up", values=values)
    streams = worlds[OURS].streams
    for world in worlds.values():
        world.streams = streams  # each needs a hardware queue, of which there are 32
    clock = _Clock(streams)
    # A library that has been captured once orders all later calls with its graphs, so the eager calls come first.
    for mode in modes:
        for collective in collectives:
            for size in sizes:
                case = Case(collective, ranks, max(size // size_of(_ELEMENT) // ranks, 1) * ranks, element=_ELEMENT)
                calls = min(_MOST_CALLS, max(_FEWEST_CALLS, _BYTES_OF_A_SAMPLE // size))
                works, failures = {}, []
                for name, world in worlds.items():
                    for _ in range(2):  # the second has the kernel that the first has asked for
                        world.ready()
                        buffers.queue(world, Call(case))
                        failures += [f"{name}: {why}" for why in [buffers.failure(world)] if why]
                    eager = _calls_of(world, buffers, case, calls)
                    works[name] = _replays_of(eager, streams) if mode == "graph" else eager
                    clock.run(works[name])
                times = {name: {"gpu": list[float](), "host": list[float]()} for name in worlds}
                for turn in range(rounds):
                    for name in list(worlds)[:: 1 if turn % 2 else -1]:
                        for figure, seconds in zip(("gpu", "host"), clock.run(works[name]), strict=True):
                            times[name][figure].append(seconds / calls)
                cell = {"mode": mode, "collective": collective, "size": size, "times": times}
                yield Row("race", collective, BAD if failures else GOOD, note="; ".join(failures), values=cell)
