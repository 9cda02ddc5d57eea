"""THESEUS_DEVICE=auto on the fake machine: false GPU arrays, and first GPU calls that fail."""

from __future__ import annotations

import sys

import pytest
from abi import test_auto
from abi.binding import REMOTE_ERROR
from abi.test_auto import Machine
from abi.test_auto import machine as machine
from process.processes import Ranks, one_host

pytestmark = test_auto.pytestmark

UNKNOWN_ADDRESS = """
import ctypes, numpy as np, pytest, theseus_py
from theseus_py import device, errors

class Unknown:
    __cuda_array_interface__ = {"shape": (4,), "typestr": "<f4", "data": (4096, False), "version": 3}

for options in ({}, {"device": 0}):
    rank = theseus_py.Communicator.init(theseus_py.create_unique_id(), 1, 0, **options)
    host, gpu = np.ones(4, "float32"), device.from_numpy(np.ones(4, "float32"))
    for name, call in [
        ("all_reduce: send", lambda: rank.all_reduce(Unknown(), host)),
        ("all_reduce: recv", lambda: rank.all_reduce(host, Unknown(), async_op=True)),
        ("all_gather: recv", lambda: rank.all_gather(gpu, Unknown())),
        ("send: data", lambda: rank.send(Unknown(), 0)),
    ]:
        with pytest.raises(errors.InvalidArgument, match=f"{name} .*driver does not know its address: pass memory"):
            call()
    rank.all_reduce(host)
    rank.all_reduce(gpu)
    assert (gpu.numpy() == host).all()

    # It may be memory that the graph allocates.
    cuda, stream, graph = ctypes.CDLL("libcuda.so.1"), device.Stream(), ctypes.c_void_p()
    assert cuda.cuDevicePrimaryCtxRetain(ctypes.byref(context := ctypes.c_void_p()), 0) == 0
    assert cuda.cuCtxSetCurrent(context) == 0
    assert cuda.cuStreamBeginCapture(ctypes.c_void_p(stream.handle), 0) == 0
    rank.all_reduce(Unknown(), stream=stream)
    assert cuda.cuStreamEndCapture(ctypes.c_void_p(stream.handle), ctypes.byref(graph)) == 0
    assert cuda.cuGraphDestroy(graph) == 0
    rank.destroy()
"""


def test_a_gpu_array_that_the_driver_does_not_know_is_refused_outside_a_capture(machine: Machine) -> None:
    done = machine.run(sys.executable, "-c", UNKNOWN_ADDRESS)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(("ending", "advised"), [("ncclCommDestroy", True), ("ncclCommAbort", False)])
def test_a_first_gpu_call_gives_advice_only_if_a_rank_did_without(machine: Machine, ending: str, advised: bool) -> None:
    with machine.start("left_alone_on_the_gpu", {}, ending=ending) as ranks:
        report = ranks[0].wait_for("done")
    assert report["code"] == REMOTE_ERROR and "rank 1 " in report["message"]
    assert ("all ranks must make its first call with GPU memory" in report["message"]) == advised


def test_a_death_that_ends_the_starts_of_a_group_reaches_all_its_communicators(machine: Machine) -> None:
    with Ranks("nccl_job.dies_beside_another_start", 3, one_host, {**machine.environment, **machine.preload}) as ranks:
        ranks[0].wait_for("done")
        ranks[2].tell()
        report = ranks[2].wait_for("done")
    assert report["code"] == REMOTE_ERROR and "gave up a group of calls" in report["message"]
