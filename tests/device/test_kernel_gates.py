"""Gates on the machine code of kernels: no spills, one system fence a step and none in LL, many loads in flight.

Needs NVRTC, whose ptxas makes the cubins that users run, nvdisasm, and no GPU. `make test-all` checks one generated
kernel per built-in plan, a third of them for each architecture, and `make test-slow` a sample of those.
KERNEL_GATES=all checks the kernels of every rank and protocol for all three architectures.
"""

from __future__ import annotations

import operator
import os
import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import pytest
from device.kernels import ARCHITECTURES, EVERY, Kernel, plan_kernels, plan_of, rank_kernels
from sampling import sized

from benchmarks.gpu import sass
from benchmarks.gpu.gpu_model import with_counts
from benchmarks.rigs.nvrtc import Nvrtc
from theseus_py import _core, gpu_model
from theseus_py.check.gpu import drawn, kernels, rates

pytestmark = pytest.mark.skipif(sass.find_nvdisasm() is None, reason="no nvdisasm: pip install nvidia-cuda-nvdisasm")

# 128-bit loads of a thread. A generated fold has up to 16, but ptxas may begin the arithmetic before the last of them.
IN_FLIGHT = 8
SHIFTED_IN_FLIGHT = 4  # in the loop for operands that are not aligned


def counts_of(nvrtc: Nvrtc, text: str, headers: dict[str, str], sm: int) -> sass.Counts:
    compiled = nvrtc.compile(text, headers, sm)
    counts = sass.count(sass.disassemble(compiled.cubin))
    assert (compiled.spill_bytes, compiled.stack_bytes, counts.local_accesses) == (0, 0, 0), text
    # No order by other means: such would cost time, or hide that a flag lacks its own.
    assert not [word for word in ("membar", "fence.", ".volatile") if word in compiled.ptx], text
    return counts


def complaints_about(kernel: Kernel, counts: sass.Counts) -> list[str]:
    widths = [int(width) for width in re.search(r"Widths<([\d, ]+)>", kernel.text)[1].split(",")]
    if kernel.low_latency:
        loops, fences, wanted = counts.line_loops, 0, [width or 8 for width in widths]
    else:
        loops, fences, wanted = counts.vector_loops, 1, [SHIFTED_IN_FLIGHT, *[IN_FLIGHT] * len(widths)]
    complaints = []
    if counts.system_fences != fences or any(loop.system_fences for loop in loops):
        complaints.append(f"{counts.system_fences} system fences, not {fences} outside the inner loops")
    found = sorted(loop.in_flight for loop in loops)
    if len(found) != len(wanted) or any(map(operator.lt, found, sorted(wanted))):
        complaints.append(f"loads in flight: {found}, not {sorted(wanted)}")
    if not kernel.low_latency and not kernel.type.startswith("float8") and any(loop.calls for loop in loops):
        complaints.append("an inner loop has a call")
    return complaints


def check_all(nvrtc: Nvrtc, kernels: Sequence[Kernel], sm: int) -> None:
    """Fail with all complaints. The compilers run side by side."""
    assert kernels
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        counted = pool.map(lambda kernel: counts_of(nvrtc, kernel.text, kernel.headers, sm), kernels)
        lines = [
            f"{kernel.name}, sm_{sm}: {complaint}"
            for kernel, counts in zip(kernels, counted, strict=True)
            for complaint in complaints_about(kernel, counts)
        ]
    assert not lines, "\n".join(lines)


@cache
def generated() -> list[Kernel]:
    """Return the generated kernels that are checked."""
    return list({kernel.text: kernel for kernel in plan_kernels(EVERY)}.values())


@cache
def interpreter(nvrtc: Nvrtc, sm: int) -> sass.Counts:
    made = _core.interpreting_kernel()
    return counts_of(nvrtc, made.text, made.headers, sm)


def test_the_built_in_set_is_covered() -> None:
    """Each type with each reduction, and each protocol with and without scaling, is among those checked."""
    kernels = generated()
    assert len({(kernel.type, kernel.reduction) for kernel in kernels}) == 48
    assert len({(kernel.low_latency, kernel.scales) for kernel in kernels}) == 4


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("sm", [sm if sm == 90 else pytest.param(sm, marks=pytest.mark.slow) for sm in ARCHITECTURES])
class TestGates:
    @pytest.mark.slow
    @pytest.mark.sized
    def test_generated_kernels(self, nvrtc: Nvrtc, sm: int) -> None:
        share = slice(ARCHITECTURES.index(sm), None, len(ARCHITECTURES) * sized(1, 11))
        check_all(nvrtc, generated() if EVERY else generated()[share], sm)

    @pytest.mark.slow
    @pytest.mark.parametrize("regular", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
    def test_folds_of_bytes_and_scaled_folds_stay_in_registers(self, nvrtc: Nvrtc, sm: int, regular: bool) -> None:
        """The compiler needs help with these, whichever plans the matrix pairs them with."""
        for algorithm, ranks, type_, reduction in [("direct", 8, "int8", "min"), ("one_shot", 2, "float32", "sum")]:
            plan = plan_of(algorithm, "AllReduce", ranks)
            kernel = _core.plan_kernel(plan, 0, type_, reduction, False, reduction == "sum", regular=regular)
            assert ("Straight<" in kernel.text) == regular
            counts_of(nvrtc, kernel.text, kernel.headers, sm)

    @pytest.mark.slow
    def test_interpreting_kernel(self, nvrtc: Nvrtc, sm: int) -> None:
        counts = interpreter(nvrtc, sm)
        assert counts.system_fences == 1
        assert not any(loop.system_fences for loop in counts.vector_loops + counts.line_loops)
        assert sorted(loop.in_flight for loop in counts.vector_loops) == [SHIFTED_IN_FLIGHT, IN_FLIGHT]
        assert max(counts.vector_loops, key=lambda loop: loop.in_flight).calls == 0
        assert [loop.in_flight for loop in counts.line_loops] == [8]

    def test_the_cost_model_has_the_interpreters_counts(self, nvrtc: Nvrtc, sm: int) -> None:
        codes = [gpu_model.predict("AllReduce", size, 8).kernel.code for size in (8, 1 << 30)]
        assert [code.ll for code in codes] == [True, False]
        assert [with_counts(code, interpreter(nvrtc, sm)) for code in codes] == codes

    @pytest.mark.slow
    def test_a_generated_kernel_gains_on_the_interpreter(self, nvrtc: Nvrtc, sm: int) -> None:
        """The fold of 8 ranks has more loads in flight, in less than half of the code."""
        kernel = next(rank_kernels(plan_of("direct", "AllReduce", 8), 0, "direct", "bfloat16", "sum", False))
        own, general = counts_of(nvrtc, kernel.text, kernel.headers, sm), interpreter(nvrtc, sm)
        fold, general_fold = (max(each.vector_loops, key=lambda loop: loop.in_flight) for each in (own, general))
        assert fold.in_flight > general_fold.in_flight
        assert 2 * fold.instructions < general_fold.instructions
        assert 2 * own.instructions < general.instructions

    @pytest.mark.slow
    def test_straight_code(self, nvrtc: Nvrtc, sm: int) -> None:
        """Each of the three steps has one fence, and each kind of move all its loads in flight."""
        plan = plan_of("direct", "AllReduce", 8)
        for type_, low_latency, scales in [("bfloat16", False, True), ("int8", False, False), ("float32", True, True)]:
            kernel = _core.plan_kernel(plan, 3, type_, "sum", low_latency, scales, regular=True)
            assert "Straight<" in kernel.text
            counts = counts_of(nvrtc, kernel.text, kernel.headers, sm)
            assert counts.system_fences == (0 if low_latency else 3)
            assert low_latency or [loop.in_flight >= IN_FLIGHT for loop in counts.vector_loops] == [True] * 3


def test_local_memory_is_seen(nvrtc: Nvrtc) -> None:
    """An array that registers cannot hold shows in what the gates look at."""
    text = "__global__ void k(int* p) { int a[64] = {}; for (int i = 0; i < *p; ++i) ++a[p[i]]; *p = a[*p]; }"
    compiled = nvrtc.compile(text, {}, 90)
    assert compiled.stack_bytes >= 256
    assert sass.count(sass.disassemble(compiled.cubin)).local_accesses > 0


def test_a_slow_loop_is_seen(nvrtc: Nvrtc) -> None:
    """Two loads of which the second needs the first, and a fence in every turn."""
    text = """__global__ void k(uint4* p, int n) {
      _Pragma("unroll 1") for (int i = 0; i < n; ++i) {
        const uint4 a = p[i];
        p[i + n] = a;
        p[i + 2 * n] = p[a.x];
        __threadfence_system();
      }
    }"""
    (loop,) = sass.count(sass.disassemble(nvrtc.compile(text, {}, 90).cubin)).vector_loops
    assert (loop.in_flight, loop.system_fences) == (1, 1)


@pytest.mark.parametrize("sm", [80, 90])
def test_the_kernels_that_measure_a_gpu_fit_their_thread_blocks(nvrtc: Nvrtc, sm: int) -> None:
    compiled = nvrtc.compile(kernels.source_of(rates.KERNELS), kernels.HEADERS, sm)
    assert (compiled.spill_bytes, compiled.stack_bytes) == (0, 0)
    assert compiled.registers * rates.THREADS <= 1 << 16
    assert all(f".entry {name}(" in compiled.ptx for name in rates.NAMES)
    assert ".entry pattern(" in nvrtc.compile(kernels.source_of(drawn.PATTERN), kernels.HEADERS, sm).ptx
