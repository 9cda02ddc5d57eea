"""What NVIDIA's compiler makes of our kernels gives the host's bits: their PTX, run on emulated GPUs.

g++ never sees what device code has for GPUs alone: inline PTX for vectors, flags and arithmetic, and state spaces.
Here that runs. Each architecture has a sample; KERNEL_GATES=all gives all of them everything.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from device.kernels import ARCHITECTURES, EVERY
from emu.program import run_emulated

from benchmarks.rigs.nvrtc import Nvrtc
from benchmarks.rigs.ptx_compiler import RUNNER, install
from theseus_py.check.row import GOOD, Row
from theseus_py.check.runner import Part, run_part

LIMIT = 900  # seconds
TURING = 75  # has no arithmetic on pairs, and so other code
TYPES = {TURING: ["FLOAT16"], 80: ["BFLOAT16"], 90: ["FLOAT16", "FLOAT32"], 100: ["FLOAT8E4M3"]}
SUITES = {80: "GpuSendRecv.*", 90: "GpuBits.EqualTheHosts", 100: "GpuMismatch.*"}
ALL_SUITES = "GpuBits.*:GpuMatrix.*:GpuSendRecv.*:GpuFailure.*:GpuMismatch.*:GpuLoadedPlans.*:GpuHosts.*"

pytestmark = [
    pytest.mark.timeout(2 * LIMIT),
    pytest.mark.skipif(not RUNNER.exists(), reason="the PTX runner is not built: run make test"),
]


def arithmetic(settings: dict[str, str], **arguments: list[str]) -> str:
    """Return what gpu_check's part of that name finds wrong."""
    rows: list[Row] = []
    run_part(
        Part("arithmetic", "theseus_py.check.gpu.arithmetic", "against_host", LIMIT, arguments, settings),
        LIMIT,
        rows.append,
    )
    assert rows
    return "\n".join(f"{row.what}: {row.note}" for row in rows if row.verdict != GOOD)


@pytest.mark.parametrize("sm", TYPES)
@pytest.mark.sample(1)
@pytest.mark.slow
def test_reductions_have_the_hosts_bits(nvrtc: Nvrtc, sm: int, tmp_path: Path) -> None:
    """Of NaNs, zeros and ties too."""
    assert arithmetic(install(tmp_path, nvrtc.path, sm), types=[] if EVERY else TYPES[sm]) == ""


@pytest.mark.parametrize("sm", ARCHITECTURES)
@pytest.mark.sample(1)
@pytest.mark.slow
def test_the_emulators_tests_pass(nvrtc: Nvrtc, sm: int, tmp_path: Path) -> None:
    """Collectives, sends and receives, and failures."""
    run_emulated(ALL_SUITES if EVERY else SUITES[sm], install(tmp_path, nvrtc.path, sm))


@pytest.mark.parametrize(
    ("right", "wrong", "said"),
    [
        ("0x7fc00000", "0x7fffffff", "is 0x7fffffff, on the host 0x7fc00000"),
        ("}, [a]", "}, [a+4]", "misaligned address"),
        ("ld.u64", "ld.shared.u64", "beyond shared memory"),
    ],
)
@pytest.mark.sample(1)
@pytest.mark.slow
def test_wrong_ptx_is_found(nvrtc: Nvrtc, tmp_path: Path, right: str, wrong: str, said: str) -> None:
    """So it is the PTX that runs, under a GPU's rules."""
    assert said in arithmetic(install(tmp_path, nvrtc.path, 90, (right, wrong)), types=["FLOAT32"], ops=["SUM"])
