"""Kernel text under NVIDIA's compilers: it compiles, keeps its registers, spills nothing, and is what we meant.

Needs NVRTC, whose ptxas makes the cubins that users run, and no GPU. `make test-all` checks one kernel per built-in
plan, a third of them for each architecture, and `make test` a sample of those. KERNEL_GATES=all checks the kernels of
every rank and protocol for all three architectures.
"""

from __future__ import annotations

import io
import os
import re
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr, redirect_stdout
from functools import cache
from pathlib import Path

import pytest
from device.kernels import ARCHITECTURES, EVERY, Kernel, interpreting_kernels, plan_kernels
from device.nvrtc import Compiled, Nvrtc
from filecheck.matcher import Matcher
from filecheck.options import parse_argv_options
from sampling import sized

REPOSITORY = Path(__file__).resolve().parents[2]
GOLDEN = REPOSITORY / "tests" / "golden" / "kernels"
PATTERNS = Path(__file__).resolve().parent / "patterns"

# Vectors that a thread has in flight of one source (Units in device/simple.cuh), by the type's name without its width.
UNITS = {"float8_e4m3": 1, "float8_e5m2": 1, "int8": 2, "uint8": 2}
UNITS_OF_WIDE_TYPES = 4
# Registers of a thread, of 128 that each of 512 threads may have: the most of the whole built-in set (KERNEL_GATES=all)
# as measured, rounded up to 8. Raise one only where a measured gain pays for it.
REGISTERS = {4: 72, 2: 64, 1: 56}
REGISTERS_LL = 64
REGISTERS_OF_SCALING = 24  # more


def filecheck(text: Path, patterns: Path, prefix: str = "CHECK") -> str:
    """Check a file against the lines of `patterns` that have this prefix; return what is wrong, or nothing."""
    options = parse_argv_options(["filecheck", "--input-file", str(text), "--check-prefix", prefix, str(patterns)])
    with redirect_stdout(io.StringIO()) as said, redirect_stderr(said):
        failed = Matcher.from_opts(options).run()
    return f"{patterns.name}, {prefix}: {said.getvalue()}" if failed else ""


def units_of(kernel: Kernel) -> int:
    """Return how many vectors of a source are in flight."""
    return UNITS.get(kernel.type, UNITS_OF_WIDE_TYPES)


def registers_of(kernel: Kernel) -> int:
    """Return the budget."""
    most = REGISTERS_LL if kernel.low_latency else REGISTERS[units_of(kernel)]
    return most + (REGISTERS_OF_SCALING if kernel.scales else 0)


def directions_of(kernel: Kernel) -> list[str]:
    """Return what the kernel has to do with connections: SENDS, RECEIVES; the interpreting one has both."""
    found = {
        "SENDS": re.search(r"\btb\.\w*send\(|\binterpret<", kernel.text),
        "RECEIVES": re.search(r"\btb\.(recv\w*\(|operand\(\d)|\binterpret<", kernel.text),
    }
    return [direction for direction, where in found.items() if where is not None]


def complaints_about(kernel: Kernel, ptx: str, folder: Path) -> list[str]:
    """Return what the PTX has and must not have, or the other way round."""
    # No order by other means: such would cost time, or hide that a flag lacks its own.
    found = [word for word in (".local", "membar", "fence.", ".volatile") if word in ptx]
    complaints = [f"PTX has {word}" for word in found]
    file = folder / "checked.ptx"
    file.write_text(ptx)
    checks = [("ll.check", prefix) for prefix in directions_of(kernel)]
    if not kernel.low_latency:
        checks = [("simple.check", "CHECK"), ("simple.check", {1: "ONE", 2: "TWO", 4: "FOUR"}[units_of(kernel)])]
    if "tb.wait(" in kernel.text:
        checks.append(("blocks.check", "WAITS"))
    if re.search(r"\btb\.(?!wait|operand|begin_loop)\w+\(.*, [1-9]\d*\)(;|\) break)", kernel.text):
        checks.append(("blocks.check", "SIGNALS"))
    return complaints + [said for name, prefix in checks if (said := filecheck(file, PATTERNS / name, prefix))]


def check(kernel: Kernel, compiled: Compiled, sm: int) -> list[str]:
    """Return what is wrong with a kernel."""
    with tempfile.TemporaryDirectory() as name:
        complaints = complaints_about(kernel, compiled.ptx, Path(name))
    if compiled.spill_bytes or compiled.stack_bytes:
        complaints.append(f"{compiled.spill_bytes} bytes spilled, {compiled.stack_bytes} of stack")
    if compiled.registers > registers_of(kernel):
        complaints.append(f"{compiled.registers} registers, above {registers_of(kernel)}")
    return [f"{kernel.name}, sm_{sm}: {complaint}" for complaint in complaints]


def check_all(nvrtc: Nvrtc, kernels: Sequence[Kernel], sm: int) -> None:
    """Fail with all complaints. The compilers run side by side."""
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        compiled = pool.map(lambda kernel: nvrtc.compile(kernel.text, kernel.headers, sm), kernels)
        complaints = [check(kernel, made, sm) for kernel, made in zip(kernels, compiled, strict=True)]
    assert complaints, "nothing was checked"
    assert not (lines := [line for each in complaints for line in each]), "\n".join(lines)


@cache
def generated() -> list[Kernel]:
    """Return the generated kernels that are checked."""
    return list(plan_kernels(EVERY))


@cache
def interpreting() -> list[Kernel]:
    """Return the interpreting kernels that are checked."""
    return list(interpreting_kernels())


def share_of(kernels: list[Kernel], sm: int) -> list[Kernel]:
    """Return those that are checked for one architecture."""
    return kernels if EVERY else kernels[ARCHITECTURES.index(sm) :: len(ARCHITECTURES) * sized(1, 11)]


def test_the_built_in_set_is_covered() -> None:
    """Each type with each reduction, and each protocol with and without scaling, is among those checked."""
    kernels = generated()
    assert len({(kernel.type, kernel.reduction) for kernel in kernels}) == 48
    assert len({(kernel.low_latency, kernel.scales) for kernel in kernels}) == 4


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("sm", ARCHITECTURES)
class TestGates:
    """No spill, no stack, no more registers than the budget; flags and vectors as the protocols need them."""

    def test_generated_kernels(self, nvrtc: Nvrtc, sm: int) -> None:
        """Of the built-in set."""
        check_all(nvrtc, share_of(generated(), sm), sm)

    def test_interpreting_kernels(self, nvrtc: Nvrtc, sm: int) -> None:
        """Every type, reduction and protocol."""
        check_all(nvrtc, share_of(interpreting(), sm), sm)

    def test_golden_kernels(self, nvrtc: Nvrtc, sm: int) -> None:
        """The texts in tests/golden are kernels."""
        headers = interpreting()[0].headers
        ring, fold = ((GOLDEN / name).read_text() for name in ("ring_all_reduce_3.cu", "one_shot_all_reduce_3_ll.cu"))
        texts = [
            Kernel("ring", ring, headers, "float32", "sum", low_latency=False, scales=False),
            Kernel("fold", fold, headers, "bfloat16", "max", low_latency=True, scales=True),
        ]
        check_all(nvrtc, texts, sm)


def test_local_memory_is_seen(nvrtc: Nvrtc) -> None:
    """An array that registers cannot hold shows in what the gates look at."""
    text = "__global__ void k(int* p) { int a[64] = {}; for (int i = 0; i < *p; ++i) ++a[p[i]]; *p = a[*p]; }"
    assert nvrtc.compile(text, {}, 90).stack_bytes >= 256


def test_patterns_can_fail(tmp_path: Path) -> None:
    """A kernel with one load too few, or a flag without its order, is refused."""
    vector = "ld.global.v4.u32\nst.global.v4.u32\n"
    ptx = tmp_path / "kernel.ptx"
    ptx.write_text("ld.acquire.sys.global.u64\nst.release.sys.global.u64\n" + vector)
    assert filecheck(ptx, PATTERNS / "simple.check") == ""
    assert filecheck(ptx, PATTERNS / "simple.check", "ONE") == ""
    assert filecheck(ptx, PATTERNS / "simple.check", "TWO") != ""
    ptx.write_text("ld.relaxed.sys.global.u64\nst.release.sys.global.u64\n")
    assert filecheck(ptx, PATTERNS / "simple.check") != ""
