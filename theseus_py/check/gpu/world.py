"""A process's ranks as communicators that one thread drives: ours, or the real NCCL's."""

from __future__ import annotations

import ctypes
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

import numpy as np

from theseus_py import Communicator, _core, device, group, init_all
from theseus_py.check.gpu.data import Case, fill, wrong_elements
from theseus_py.check.part import meet
from theseus_py.dtypes import Collective, DataType, RedOp

_FLOAT, _SUM, _MAX = int(DataType.FLOAT32), int(RedOp.SUM), int(RedOp.MAX)


class Refused(RuntimeError):
    """A library said that it cannot do this; the text is its own."""


class World(Protocol):
    """Rank r works on `devices[r]`, and its calls are queued on `streams[r]`."""

    devices: Sequence[int]
    streams: list[device.Stream]

    def call(self, case: Case, rank: int, send: int, receive: int) -> None: ...
    def run(self, calls: Callable[[], None]) -> None:
        """The calls of all ranks as one group."""

    def ready(self) -> None:
        """Wait for what is made in the background for calls like those before."""

    def close(self) -> None: ...


def _settle_kernels(devices: Sequence[int]) -> None:
    for ordinal in sorted(set(devices)):
        _core.settle_kernels(device.driver(), ordinal)


class OurWorld:
    """theseus_py's."""

    def __init__(self, devices: Sequence[int]) -> None:
        self.devices = devices
        self.streams = [device.Stream(ordinal) for ordinal in devices]
        self.communicators: list[Communicator] = init_all(len(devices), devices)

    def call(self, case: Case, rank: int, send: int, receive: int) -> None:
        stream = self.streams[rank].handle
        core = self.communicators[rank]._core
        if case.collective == "sendrecv":
            self._exchange(case, rank, send, receive)
        else:
            name = "ALL_TO_ALL" if case.collective == "alltoall" else case.collective.upper()
            number = int(Collective[name])
            core.run_plan(0, number, send, receive, case.shape(rank).count, case.element, _SUM, case.root, stream)

    def _exchange(self, case: Case, rank: int, send: int, receive: int) -> None:
        communicator, stream = self.communicators[rank], self.streams[rank]
        communicator.send(_At(send, case.bytes), (rank + 1) % case.ranks, stream=stream)
        communicator.recv(_At(receive, case.bytes), (rank - 1) % case.ranks, stream=stream)

    def run(self, calls: Callable[[], None]) -> None:
        with group():
            calls()

    def ready(self) -> None:
        _settle_kernels(self.devices)

    def close(self) -> None:
        for communicator in self.communicators:
            communicator.abort()


class _At:
    """Bytes at an address."""

    def __init__(self, address: int, size: int) -> None:
        self.__cuda_array_interface__ = {
            "shape": (size,),
            "typestr": "|u1",
            "data": (address, False),
            "strides": None,
            "version": 3,
        }


# name of NCCL's function and its arguments after (send, receive): count, type, then what the letters say
_NCCL = {
    "all_reduce": ("ncclAllReduce", "o"),
    "all_gather": ("ncclAllGather", ""),
    "reduce_scatter": ("ncclReduceScatter", "o"),
    "broadcast": ("ncclBroadcast", "r"),
    "reduce": ("ncclReduce", "or"),
    "alltoall": ("ncclAlltoAll", ""),
    "gather": ("ncclGather", "r"),
    "scatter": ("ncclScatter", "r"),
}


class _Id(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_uint8 * 128),)


class NcclWorld:
    """The real NCCL's, found as the library finds it for THESEUS_FALLBACK, or those of another `library` with its API.

    With `is_seated`, the only device is one rank of this part's group.
    """

    def __init__(self, devices: Sequence[int], library: str = "", *, is_seated: bool = False) -> None:
        self.path, self.version = (library, "of Theseus") if library else _core.find_nccl()
        self._nccl = ctypes.CDLL(self.path, os.RTLD_DEEPBIND)  # its calls to itself must not come to ours
        self._nccl.ncclGetErrorString.restype = ctypes.c_char_p
        if hasattr(self._nccl, "ncclGetLastError"):
            self._nccl.ncclGetLastError.restype = ctypes.c_char_p
        self.devices = devices
        self.streams = [device.Stream(ordinal) for ordinal in devices]
        self.handles = (ctypes.c_void_p * len(devices))()
        self.first_rank, self.ranks = 0, len(devices)
        if is_seated:
            device.set_current(devices[0])
            unique_id, self.ranks, self.first_rank = meet(self._create_id)
            self.ask("ncclCommInitRank", self.handles, self.ranks, _Id.from_buffer_copy(unique_id), self.first_rank)
        else:
            self.ask("ncclCommInitAll", self.handles, len(devices), (ctypes.c_int * len(devices))(*devices))

    def _create_id(self) -> bytes:
        made = _Id()
        self.ask("ncclGetUniqueId", ctypes.byref(made))
        return bytes(made)

    def longest(self, seconds: float) -> float:
        """Of all ranks of a seated world."""
        value, stream = device.from_numpy(np.array([seconds], np.float32), self.devices[0]), self.streams[0]
        at, end = ctypes.c_void_p(value.address), map(ctypes.c_void_p, (self.handles[0], stream.handle))
        self.ask("ncclAllReduce", at, at, ctypes.c_size_t(1), _FLOAT, _MAX, *end)
        return float(value.numpy(stream)[0])

    def ask(self, name: str, *arguments: Any) -> None:
        """Calls a function of the library. Raises Refused."""
        if not hasattr(self._nccl, name):
            raise Refused(f"NCCL {self.version} has no {name}")
        code = getattr(self._nccl, name)(*arguments)
        if code == 0:
            return
        why = (self._nccl.ncclGetErrorString(code) or b"").decode()
        last = self._nccl.ncclGetLastError(None) if hasattr(self._nccl, "ncclGetLastError") else None
        raise Refused(f"{name}: {why}{'; ' + last.decode() if last else ''}")

    def _arguments(self, case: Case, rank: int, buffers: Sequence[int], *more: int) -> list[Any]:
        own = rank - self.first_rank
        end = map(ctypes.c_void_p, (self.handles[own], self.streams[own].handle))
        count = ctypes.c_size_t(case.shape(rank).count)
        return [*map(ctypes.c_void_p, buffers), count, int(case.element), *more, *end]

    def _collective(self, case: Case, rank: int, send: int, receive: int) -> tuple[str, list[Any]]:
        name, more = _NCCL[case.collective]
        return name, self._arguments(case, rank, (send, receive), *({"o": _SUM, "r": case.root}[each] for each in more))

    def bound(self, case: Case, rank: int, send: int, receive: int) -> Callable[[], int]:
        """A collective that takes little time in Python, and returns the library's code."""
        name, arguments = self._collective(case, rank, send, receive)
        return partial(getattr(self._nccl, name), *arguments)

    def call(self, case: Case, rank: int, send: int, receive: int) -> None:
        if case.collective == "sendrecv":
            self.ask("ncclSend", *self._arguments(case, rank, [send], (rank + 1) % case.ranks))
            self.ask("ncclRecv", *self._arguments(case, rank, [receive], (rank - 1) % case.ranks))
        else:
            name, arguments = self._collective(case, rank, send, receive)
            self.ask(name, *arguments)

    def run(self, calls: Callable[[], None]) -> None:
        self.ask("ncclGroupStart")
        try:
            calls()
        finally:
            self.ask("ncclGroupEnd")

    def ready(self) -> None:
        _settle_kernels(self.devices)

    def destroy(self) -> None:
        """Unlike an abort, this lets the other ranks finish."""
        for handle in self.handles:
            self.ask("ncclCommDestroy", ctypes.c_void_p(handle))

    def close(self) -> None:
        for handle in self.handles:
            self._nccl.ncclCommAbort(ctypes.c_void_p(handle))


class Buffers:
    """Send and receive buffers of this process's ranks, for every case that is not larger than the largest."""

    def __init__(self, world: World, cases: Sequence[Case], first_rank: int = 0) -> None:
        self._world = world
        self._ranks = range(first_rank, first_rank + len(world.devices))
        self.send, self.receive = [], []
        for rank, ordinal, stream in zip(self._ranks, world.devices, world.streams, strict=True):
            shapes = [case.shape(rank) for case in cases]
            self.send.append(device.empty(max(shape.send for shape in shapes), "float32", ordinal))
            self.receive.append(device.empty(max(shape.receive for shape in shapes), "float32", ordinal))
            fill(self.send[-1], rank, stream)
            stream.synchronize()

    def launch(self, case: Case) -> None:
        """One call of every rank."""

        def calls() -> None:
            for rank, send, receive in zip(self._ranks, self.send, self.receive, strict=True):
                self._world.call(case, rank, send.address, receive.address)

        self._world.run(calls)

    def settle(self) -> None:
        for stream in self._world.streams:
            stream.synchronize()

    def wrong(self, case: Case) -> int:
        """Runs once on receive buffers full of rubbish; wrong elements of all ranks."""
        parts = [whole[: case.shape(rank).receive] for rank, whole in zip(self._ranks, self.receive, strict=True)]
        for part, stream in zip(parts, self._world.streams, strict=True):
            part.fill_bytes(0xA5, stream)
        self.settle()
        self.launch(case)
        self.settle()
        return sum(wrong_elements(case, *each) for each in zip(self._ranks, parts, self._world.streams, strict=True))

    def seconds(self, case: Case, duration: float, agree: Callable[[float], float] = float) -> float:
        """Of one call: the mean over as many as fit into `duration`, 3 to 200, queued one behind the other.

        `agree` makes a time the same in all processes, which must make equally many calls.
        """
        self.launch(case)
        self.settle()
        self._world.ready()
        start = time.perf_counter()
        self.launch(case)
        self.settle()
        once = max(agree(time.perf_counter() - start), 1e-6)
        times = min(200, max(3, int(duration / once)))
        start = time.perf_counter()
        for _ in range(times):
            self.launch(case)
        self.settle()
        return agree((time.perf_counter() - start) / times)
