"""One thread with a rank on each of two GPUs. Run by test_gpu_calls.py, since settings are read once a process:
FOLDER CASE.
"""

from __future__ import annotations

import ctypes
import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from abi.binding import INVALID_USAGE, SUM, Nccl, size

COUNT, INT32 = 1000, 2
SUSPENDABLE, SUSPENDED, PERSISTENT, TOTAL = range(4)
Comm = ctypes.c_void_p
nccl = Nccl(Path(sys.argv[1]))


def two_ranks() -> list[Comm]:
    comms = (Comm * 2)()
    nccl.check(nccl.ncclCommInitAll(comms, 2, None))
    return [Comm(comm) for comm in comms]


def buffer() -> ctypes.c_void_p:
    made = ctypes.c_void_p()
    nccl.check(nccl.ncclMemAlloc(ctypes.byref(made), size(4 * COUNT)))
    return made


def all_reduce(comm: Comm, data: ctypes.c_void_p, result: ctypes.c_void_p | None = None) -> int:
    code: int = nccl.ncclAllReduce(data, result or data, size(COUNT), INT32, SUM, comm, None)
    return code


@contextmanager
def group() -> Iterator[None]:
    nccl.check(nccl.ncclGroupStart())
    yield
    nccl.check(nccl.ncclGroupEnd())


def statistic(comm: Comm, which: int) -> int:
    value = ctypes.c_uint64()
    nccl.check(nccl.ncclCommMemStats(comm, which, ctypes.byref(value)))
    return value.value


def case_grouped_abort() -> None:
    """Two kernels on one stream wait for peers that never call. The second one's abort comes first."""
    first, second, data = two_ranks(), two_ranks(), buffer()
    for comms in (first, second):
        nccl.check(all_reduce(comms[0], data))
    with group():
        for comms in (second, first):
            nccl.check(nccl.ncclCommAbort(comms[0]))


def case_two_alone() -> None:
    comms, data = [nccl.alone(), nccl.alone()], [buffer(), buffer()]
    with group():
        for comm in comms:
            nccl.check(all_reduce(comm, *data))
    for comm in comms:
        nccl.check(nccl.ncclCommDestroy(comm))


def case_suspend() -> None:
    comms, data = two_ranks(), [buffer(), buffer()]
    held = [statistic(comms[0], which) for which in range(4)]
    assert held[SUSPENDABLE] == 24 << 20 and held[TOTAL] == held[SUSPENDABLE] + held[PERSISTENT], held
    with group():
        for comm in comms:
            nccl.check(nccl.ncclCommSuspend(comm, 1))
    assert [statistic(comms[0], which) for which in range(4)] == [0, 1, held[PERSISTENT], held[PERSISTENT]]
    nccl.refused(all_reduce(comms[0], data[0]), INVALID_USAGE, "ncclCommResume")
    with group():
        for comm in comms:
            nccl.check(nccl.ncclCommResume(comm))
    assert [statistic(comms[0], which) for which in range(4)] == held
    values = [(ctypes.c_int32 * COUNT).from_address(each.value or 0) for each in data]  # emulated memory is the host's
    for rank, comm in enumerate(comms):
        values[rank][:] = [rank + 1] * COUNT
        nccl.check(all_reduce(comm, data[rank]))
    for comm in comms:
        nccl.check(nccl.ncclCommDestroy(comm))
    assert set(values[0]) == {3}
    print(json.dumps(held))


def case_driver_calls() -> None:
    """Print the driver calls of repeated AllReduces: of rank 0, whose context is current, and of rank 1."""
    driver = ctypes.CDLL("libcuda.so.1")
    driver.cuCtxSetCurrent(ctypes.c_void_p(1))
    comms, data, result = two_ranks(), ctypes.c_void_p(), ctypes.c_void_p()
    for memory in (data, result):
        driver.cuMemAlloc_v2(ctypes.byref(memory), size(4 * COUNT))
    names = ctypes.create_string_buffer(4096)

    def calls_of(comm: Comm) -> list[str]:
        driver.take_calls(names)
        nccl.check(all_reduce(comm, data, result))
        driver.take_calls(names)
        return names.value.decode().split()

    # Events are made until the monitor has found enough of them done, and the tuner's timed calls make their own.
    rounds: list[list[list[str]]] = []
    while len(rounds) < 200:
        both = [calls_of(comm) for comm in comms]
        if "cuEventCreate" in both[0] + both[1]:
            time.sleep(0.001)
        else:
            rounds.append(both)
    print(json.dumps(rounds))


CASES: dict[str, Callable[[], None]] = {name[5:]: case for name, case in globals().items() if name.startswith("case_")}
CASES[sys.argv[2]]()
