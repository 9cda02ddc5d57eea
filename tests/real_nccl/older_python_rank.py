"""A rank for a Python that has neither Theseus nor NumPy: it prints a line after each checked AllReduce."""

import ctypes
import importlib.metadata
import itertools
import os
import sys
import time
from ctypes import byref, c_size_t, c_void_p
from pathlib import Path

COUNT, FLOAT32, SUM = 1 << 16, 7, 0


class UniqueId(ctypes.Structure):
    _fields_ = [("internal", ctypes.c_ubyte * 128)]


def call(function, *arguments):
    assert function(*arguments) == 0, function.__name__


def main():
    assert sys.version_info < (3, 12)
    (hook,) = importlib.metadata.entry_points(group="torch.backends")  # as `import torch` does
    hook.load()()
    assert not {"theseus_common", "theseus_py", "hermod"} & set(sys.modules)

    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    cuda, nccl = ctypes.CDLL("libcuda.so.1"), ctypes.CDLL("libnccl.so.2")
    context, memory, comm, unique_id = c_void_p(), c_void_p(), c_void_p(), UniqueId()
    call(cuda.cuInit, 0)
    call(cuda.cuDevicePrimaryCtxRetain, byref(context), int(os.environ["LOCAL_RANK"]))
    call(cuda.cuCtxSetCurrent, context)
    call(cuda.cuMemAlloc_v2, byref(memory), c_size_t(4 * COUNT))
    data = (ctypes.c_float * COUNT).from_address(memory.value)  # the processor can reach an emulated GPU's memory

    file = Path(os.environ["FAKE_MACHINE"], "id")
    if rank == 0:
        call(nccl.ncclGetUniqueId, byref(unique_id))
        file.with_suffix(".new").write_bytes(unique_id)
        file.with_suffix(".new").rename(file)
    while not file.exists():
        time.sleep(0.01)
    call(nccl.ncclCommInitRank, byref(comm), ranks, UniqueId.from_buffer_copy(file.read_bytes()), rank)

    for step in itertools.count():
        data[:] = [step] * COUNT
        call(nccl.ncclAllReduce, memory, memory, c_size_t(COUNT), FLOAT32, SUM, comm, None)
        call(cuda.cuCtxSynchronize)
        assert set(data) == {step * ranks}
        print("summed", flush=True)


if __name__ == "__main__":
    main()
