"""What NCCL's functions ask of a GPU's driver: on GPUs, and on a fake libcuda that counts its calls."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from abi.test_fallback import compile_driver
from gpu_machine.system import EMULATED, gpu_settings

HERE = Path(__file__).resolve().parent
MOST_DRIVER_CALLS = 6
# The fake's kernels do nothing. This stands for a defect that the check has not seen.
STORE_A_PASS = """
from theseus_py import check
check._first_failure = lambda *_: ""
check.check(check.survey())
"""
pytestmark = pytest.mark.skipif(shutil.which("c++") is None, reason="no C++ compiler: install g++")


def run_case(folder: Path, case: str, **settings: str) -> str:
    """Run a case of gpu_calls.py, by default on the emulator; return what it prints."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("THESEUS_", "NCCL_"))}
    environment |= EMULATED | settings
    command = [sys.executable, str(HERE / "gpu_calls.py"), str(folder), case]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_aborts_in_a_group_do_not_wait_for_each_other(folder: Path) -> None:
    run_case(folder, "grouped_abort", **gpu_settings(2))


def test_communicators_of_one_rank_may_share_a_stream_in_a_group(folder: Path) -> None:
    run_case(folder, "two_alone", **gpu_settings(1))


def test_suspension_frees_what_the_statistics_say(folder: Path) -> None:
    """It reads GPU memory from the host, which only the emulator allows."""
    run_case(folder, "suspend")


def driver_calls(folder, tmp_path, *flags, **settings):
    counting = ["-finstrument-functions", "-Wl,-Bsymbolic", str(HERE / "count_calls.c"), "-ldl"]
    driver = compile_driver(tmp_path, *flags, *counting)
    settings |= {"LD_LIBRARY_PATH": str(driver), "THESEUS_NVRTC": str(driver / "libcuda.so.1")}
    settings |= {"THESEUS_KERNEL_CACHE": "off", "THESEUS_NCCL": str(tmp_path / "none")}
    settings["THESEUS_CHECK_DIR"] = str(tmp_path)
    subprocess.run([sys.executable, "-c", STORE_A_PASS], env=os.environ | settings, check=True)
    return json.loads(run_case(folder, "driver_calls", **settings))


def test_kernels_that_do_nothing_fail_their_proof(folder, tmp_path):
    with pytest.raises(AssertionError, match="kernels gave a wrong result on test data"):
        driver_calls(folder, tmp_path, THESEUS_DEVICE="auto")


@pytest.mark.parametrize(("device", "tune"), [("cuda", "0"), ("auto", "0"), ("auto", "1")])
def test_a_repeated_collective_makes_few_driver_calls(folder: Path, tmp_path: Path, device: str, tune: str) -> None:
    """The fake refuses cooperative launches, and extended ones outside the remote memory synchronisation domain."""
    rounds = driver_calls(folder, tmp_path, "-DONLY_COUNTED", THESEUS_DEVICE=device, THESEUS_TUNE=tune)
    # A few calls bring the tuner's times in, or load a generated kernel.
    current, other = sorted(rounds, key=lambda both: len(both[0]) + len(both[1]))[len(rounds) * 9 // 10]
    assert current.count("cuLaunchKernelEx") == 1 and len(current) <= MOST_DRIVER_CALLS, current
    assert len(other) == len(current) + 2, other  # the push and the pop of its context
