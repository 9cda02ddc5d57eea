"""CuPy's NCCL binding over our library, and CuPy's arrays in theseus_py.

Arrays on the device lie on the system's GPUs if it has two, and otherwise on the emulated machine. That cannot run
CuPy's own kernels, so the programs only copy to the device and back.

Where the project's environment has no CuPy, THESEUS_TEST_CUPY_PYTHON names a Python that has (pip install
cupy-cuda12x).
"""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest
from abi.binding import VERSION
from gpu_machine.system import gpu_settings, system_gpus

import theseus_py
from benchmarks.rigs import machine

# Each rank a process: VERSION RANK RANKS ID (hexadecimal; rank 0 makes and prints it).
JOIN = f"""
import runpy
import sys
runpy.run_path({str(Path(__file__).parents[1] / "gpu_machine" / "runtime" / "redirect.py")!r})
import numpy as np
from cupy.cuda import nccl
version, rank, ranks = (int(each) for each in sys.argv[1:4])
assert nccl.get_version() == version, nccl.get_version()
if rank == 0:
    name = nccl.get_unique_id()
    print(name.hex(), flush=True)
else:
    name = bytes.fromhex(sys.stdin.readline())
"""
ON_HOST = """
comm = nccl.NcclCommunicator(ranks, name, rank)
assert (comm.rank_id(), comm.size()) == (rank, ranks)
FLOAT, SUM, COUNT = nccl.NCCL_FLOAT32, nccl.NCCL_SUM, 1000
rows = (np.arange(ranks * COUNT * ranks, dtype="float32") % 7).reshape(ranks, ranks * COUNT)
def at(array):
    return array.ctypes.data
mine, out, large = rows[rank, :COUNT].copy(), np.zeros(COUNT, "float32"), np.zeros(ranks * COUNT, "float32")
total = rows.sum(axis=0)
comm.allReduce(at(mine), at(out), COUNT, FLOAT, SUM, 0)
assert (out == total[:COUNT]).all()
comm.allReduce(at(mine), at(out), COUNT, FLOAT, nccl.NCCL_MAX, 0)
assert (out == rows[:, :COUNT].max(axis=0)).all()
comm.reduce(at(mine), at(out), COUNT, FLOAT, SUM, 1, 0)
assert rank != 1 or (out == total[:COUNT]).all()
comm.broadcast(at(mine), at(out), COUNT, FLOAT, 1, 0)
assert (out == rows[1, :COUNT]).all()
copy = mine.copy()
comm.bcast(at(copy), COUNT, FLOAT, 1, 0)
assert (copy == rows[1, :COUNT]).all()
comm.allGather(at(mine), at(large), COUNT, FLOAT, 0)
assert (large == rows[:, :COUNT].ravel()).all()
comm.reduceScatter(at(rows[rank]), at(out), COUNT, FLOAT, SUM, 0)
assert (out == total[rank * COUNT : (rank + 1) * COUNT]).all()
nccl.groupStart()
comm.send(at(mine), COUNT, FLOAT, (rank + 1) % ranks, 0)
comm.recv(at(out), COUNT, FLOAT, (rank - 1) % ranks, 0)
nccl.groupEnd()
assert (out == rows[rank - 1, :COUNT]).all()
assert comm.check_async_error() is None
try:
    comm.allReduce(at(mine), at(out), COUNT, 77, SUM, 0)
except nccl.NcclError as error:
    assert "invalid argument" in str(error).lower(), error
else:
    raise AssertionError("a type that does not exist was taken")
comm.destroy()
"""
ON_DEVICE = """
import cupy
cupy.cuda.Device(rank).use()
comm = nccl.NcclCommunicator(ranks, name, rank)
assert comm.device_id() == rank
FLOAT, COUNT = nccl.NCCL_FLOAT32, 1000
rows = (np.arange(ranks * COUNT, dtype="float32") % 7).reshape(ranks, COUNT)
with cupy.cuda.Stream(non_blocking=True) as stream:
    mine, total, received = cupy.asarray(rows[rank]), cupy.empty(COUNT, "float32"), cupy.empty(COUNT, "float32")
    gathered = cupy.empty((ranks, COUNT), "float32")
    comm.allReduce(mine.data.ptr, total.data.ptr, COUNT, FLOAT, nccl.NCCL_SUM, stream.ptr)
    comm.allGather(mine.data.ptr, gathered.data.ptr, COUNT, FLOAT, stream.ptr)
    nccl.groupStart()
    comm.send(mine.data.ptr, COUNT, FLOAT, (rank + 1) % ranks, stream.ptr)
    comm.recv(received.data.ptr, COUNT, FLOAT, (rank - 1) % ranks, stream.ptr)
    nccl.groupEnd()
    assert (total.get() == rows.sum(axis=0)).all()
    assert (gathered.get() == rows).all()
    assert (received.get() == rows[rank - 1]).all()
comm.destroy()
"""
IN_THESEUS_PY = """
import threading
import cupy
from theseus_py import Communicator, device, errors
cupy.cuda.Device(rank).use()
rows = (np.arange(ranks * 12) % 7).reshape(ranks, 3, 4)
with Communicator.init(name, ranks, rank, device=rank) as comm:
    for kind in ("float16", "float32", "int64", "uint8"):
        array = cupy.asarray(rows[rank].astype(kind))
        comm.all_reduce(array[1:])
        assert (array.get() == [rows[rank, 0], *rows.sum(axis=0)[1:]]).all(), kind
    try:
        comm.all_reduce(array[:, ::2])
    except errors.InvalidArgument as error:
        assert "not C-contiguous" in str(error), error
    else:
        raise AssertionError("a view with gaps was taken")

    # On any other stream, the call would read the array before the copy that waits behind the gate.
    stream, source = cupy.cuda.Stream(non_blocking=True), cupy.asarray(rows[rank])
    for named in (False, True):
        array, gate = cupy.asarray(np.zeros_like(rows[rank])), threading.Event()
        cupy.cuda.Device().synchronize()
        stream.launch_host_func(gate.wait, 20)
        array.data.copy_from_device_async(source.data, source.nbytes, stream)
        if named:
            comm.all_reduce(array, stream=stream)
        else:
            with stream:
                comm.all_reduce(array)
        cupy.cuda.Stream.null.synchronize()
        gate.set()
        assert (array.get(stream) == rows.sum(axis=0)).all(), named

    ours = device.from_numpy(rows[rank], rank)
    view = cupy.asarray(ours)
    assert view.data.ptr == ours.address
    comm.broadcast(view, root=1)
    assert (ours.numpy() == rows[1]).all()
"""


@pytest.fixture(scope="session")
def python() -> str:
    """A Python that has CuPy, or skip."""
    if named := os.environ.get("THESEUS_TEST_CUPY_PYTHON"):
        return named
    if importlib.util.find_spec("cupy") is None:
        pytest.skip("CuPy is missing: run make test-cuda, or set THESEUS_TEST_CUPY_PYTHON to a Python that has it")
    return sys.executable


def run(python: str, folder: Path, program: str, ranks: int, settings: dict[str, str]) -> None:
    """Preloaded, our library is the one that CuPy calls."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")} | settings
    environment["LD_PRELOAD"] = f"{environment.get('LD_PRELOAD', '')} {folder / 'libnccl.so.2'}"
    environment["PYTHONPATH"] = str(Path(theseus_py.__path__[0]).parent)
    processes = [
        subprocess.Popen(
            [python, "-W", "ignore", "-c", JOIN + program, str(VERSION), str(rank), str(ranks)],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for rank in range(ranks)
    ]
    try:
        assert processes[0].stdout is not None
        unique_id = processes[0].stdout.readline()
        for each in processes[1:]:
            assert each.stdin is not None
            each.stdin.write(unique_id)
            each.stdin.flush()
        outputs = [each.communicate(timeout=200)[1] for each in processes]
    finally:
        for each in processes:
            each.kill()
    assert [each.returncode for each in processes] == [0] * ranks, "\n".join(outputs)


@pytest.mark.parametrize("ranks", [2, 4])
def test_cupy_communicator(folder: Path, python: str, ranks: int) -> None:
    """Each of its calls works on host pointers."""
    run(python, folder, ON_HOST, ranks, {"THESEUS_DEVICE": "host"})


@pytest.mark.parametrize("program", [ON_DEVICE, IN_THESEUS_PY], ids=["NcclCommunicator", "theseus_py"])
def test_arrays_on_the_device(folder: Path, python: str, program: str, tmp_path: Path) -> None:
    settings = gpu_settings(2) if system_gpus() >= 2 else {**machine.with_runtime(tmp_path), "THESEUS_DEVICE": "cuda"}
    run(python, folder, program, 2, settings)
