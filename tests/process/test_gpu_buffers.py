"""Buffers on GPUs: arrays and streams of theseus_py.device, and what communicators take and refuse."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from gpu_machine.system import EMULATED, TESTS, gpu_settings, system_gpus

from benchmarks.rigs import machine
from theseus_py import Communicator, create_unique_id, device, errors

# With the number of GPUs that each needs.
BODIES = {
    "arrays": 4,
    "memory_goes_back": 1,
    "streams": 2,
    "collectives": 3,
    "stream_order": 2,
    "refusals": 2,
    "pinned": 2,
    "host_memory": 1,
}


def run_body(body: str, **settings: str) -> None:
    """Run a body of gpu_bodies.py in a process of its own."""
    path = os.pathsep.join([str(TESTS), *sys.path])
    done = subprocess.run(
        [sys.executable, "-m", "process.gpu_bodies", body],
        env={**os.environ, "PYTHONPATH": path, "THESEUS_EMU_MEMORY": "256M", **settings},
        capture_output=True,
        text=True,
        timeout=250,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("body", BODIES)
def test_on_gpus(body: str) -> None:
    """Each body keeps what it says."""
    run_body(body, **gpu_settings(BODIES[body]))


@pytest.mark.slow
def test_averages_run_on_generated_kernels() -> None:
    """FSDP's gradients are averages: they do not stay with the interpreting kernel."""
    run_body("averages_are_generated", **gpu_settings(1) | {"THESEUS_KERNELS": "generated"})


def test_a_call_on_a_held_stream_returns_without_loading_a_kernel() -> None:
    run_body("held_stream_delays_a_load", **gpu_settings(1) | {"THESEUS_KERNELS": "generated"})


@pytest.mark.skipif(not machine.FAKE_NCCL.exists(), reason="the emulated machine is not built: run make test")
def test_by_default_no_call_waits_for_another_stream(tmp_path: Path) -> None:
    run_body("calls_pass_another_held_stream", **machine.environment(tmp_path), THESEUS_DEVICE="cuda")


@pytest.mark.exhaustive
def test_a_program_that_ends_first_leaves_no_compiler_behind(tmp_path: Path) -> None:
    """The kernel that is being made in the background is finished, and the compiler's folder taken away."""
    settings = {**EMULATED, "THESEUS_KERNEL_CACHE": "off"}  # only the emulator's compiler has a folder
    run_body("ends_while_compiling", **settings, THESEUS_KERNELS="generated", TMPDIR=str(tmp_path))
    assert not list(tmp_path.iterdir())


without_gpus = pytest.mark.skipif(
    system_gpus() > 0, reason="this machine has a GPU: set CUDA_VISIBLE_DEVICES= to hide it"
)


class OnGpu:
    """An array that says that it lies on a GPU."""

    __cuda_array_interface__: Any = {  # noqa: RUF012
        "shape": (4,),
        "typestr": "<f4",
        "data": (4096, False),
        "strides": None,
        "version": 3,
    }


def test_communicators_on_the_host_refuse_gpu_memory() -> None:
    """One sentence that names the argument and the way out; nothing is read."""
    way_out = "allocated with CUDA" if system_gpus() else "THESEUS_DEVICE=cuda"
    with Communicator.init(create_unique_id(), 1, 0) as communicator:
        assert communicator.device is None
        with pytest.raises(errors.InvalidArgument, match=f"all_reduce: send is in GPU memory.*{way_out}"):
            communicator.all_reduce(OnGpu(), np.zeros(4, np.float32))
        data = np.ones(4, np.float32)
        communicator.all_reduce(data, stream=12345)  # streams are not looked at there
        assert (data == 1).all()


@without_gpus
def test_the_host_has_no_gpus() -> None:
    """Without THESEUS_DEVICE nothing is loaded, and what needs a GPU says what to set."""
    assert device.count() == 0
    with pytest.raises(errors.InvalidUsage, match="THESEUS_DEVICE=cuda"):
        device.empty(4)
