"""A rank that calls NCCL through SGLang's wrapper, until the file "stop" exists in its machine's folder."""

import ctypes
import importlib.metadata
import os
import runpy
import time
from ctypes import byref, c_size_t, c_void_p
from pathlib import Path

COUNT, FLOAT32, SUM = 1 << 16, 7, 0

# Importing its package would need all that SGLang serves models with.
(source,) = (each for each in importlib.metadata.files("sglang") if each.match("srt/distributed/*/pynccl_wrapper.py"))
wrapper = runpy.run_path(source.locate())
nccl, cuda = wrapper["NCCLLibrary"](), ctypes.CDLL("libcuda.so.1")
rank, ranks, folder = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), Path(os.environ["FAKE_MACHINE"])
context, memory = c_void_p(), c_void_p()
assert not (cuda.cuInit(0) or cuda.cuDevicePrimaryCtxRetain(byref(context), int(os.environ["LOCAL_RANK"])))
assert not (cuda.cuCtxSetCurrent(context) or cuda.cuMemAlloc_v2(byref(memory), c_size_t(4 * COUNT)))
data = (ctypes.c_float * COUNT).from_address(memory.value)  # the processor can reach an emulated GPU's memory

if rank == 0:
    (folder / "id.new").write_bytes(nccl.ncclGetUniqueId())
    (folder / "id.new").rename(folder / "id")
while not (folder / "id").exists():
    time.sleep(0.01)
comm = nccl.ncclCommInitRank(ranks, wrapper["ncclUniqueId"].from_buffer_copy((folder / "id").read_bytes()), rank)
while True:
    data[:] = [(folder / "stop").exists(), *[1] * (COUNT - 1)]
    nccl.ncclAllReduce(memory, memory, COUNT, FLOAT32, SUM, comm, None)
    assert cuda.cuCtxSynchronize() == 0 and data[-1] == ranks
    print("summed", flush=True)
    if data[0]:
        break
nccl.ncclCommDestroy(comm)
