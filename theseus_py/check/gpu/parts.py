"""The thorough check of one host's GPUs: which parts it has, on which sizes, and how long each may take."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from theseus_py.check.runner import Part

COLLECTIVES = (
    "all_reduce",
    "all_gather",
    "reduce_scatter",
    "broadcast",
    "reduce",
    "alltoall",
    "gather",
    "scatter",
    "sendrecv",
)
BUDGET = 350.0  # seconds for all parts
BEHAVIOURS = 5  # behaviour.CHECKS; nothing here may load the library
_KIB, _MIB, _GIB = 1 << 10, 1 << 20, 1 << 30


@dataclass(frozen=True)
class Plan:
    """What is to be checked."""

    emulated: bool
    quick: bool
    gpus: int

    @property
    def sizes(self) -> list[int]:
        if self.emulated:
            return [8, 64 * _KIB] if self.quick else [8, 4 * _KIB, 256 * _KIB]
        if self.quick:
            return [8, _MIB, 256 * _MIB]
        return [8, 4 * _KIB, 64 * _KIB, _MIB, 16 * _MIB, 256 * _MIB, _GIB]

    @property
    def duration(self) -> float:
        """Seconds that one size is timed."""
        if self.emulated:
            return 0.02
        return 0.1 if self.quick else 0.3

    def limit(self, seconds: float) -> float:
        """A part's time; the emulator's kernels take seconds to compile, once."""
        return seconds * (8 if self.emulated else 1)


def parts_of(plan: Plan) -> Iterator[Part]:
    """All parts, the ones that the others stand on first."""
    for number in range(BEHAVIOURS):
        yield Part("behaviour", "theseus_py.check.gpu.behaviour", "run", plan.limit(15), {"number": number})
    types = {"types": ["BFLOAT16"] if plan.emulated or plan.quick else []}
    yield Part("arithmetic", "theseus_py.check.gpu.arithmetic", "against_host", plan.limit(45), types)
    yield from _drawn(plan)
    yield from _bandwidth(plan)
    for ranks in (2,) if plan.quick or plan.emulated else (2, 4):
        for collective in COLLECTIVES:
            arguments: dict[str, Any] = {"collective": collective, "sizes": plan.sizes, "ranks": ranks}
            arguments |= {"duration": plan.duration}
            yield Part(
                f"{ranks} ranks on a GPU", "theseus_py.check.gpu.collectives", "one_gpu", plan.limit(12), arguments
            )
    yield from _processes_and_nccl(plan)
    yield from _kernels(plan)


def _drawn(plan: Plan) -> Iterator[Part]:
    """On each way between two GPUs of a host."""
    calls, size = (100, 256 * _KIB) if plan.emulated else (2_000 if plan.quick else 10_000, 8 * _MIB)
    for way, ranks, share, settings in (
        ("GPU memory", 2, 1, {}),
        ("GPU memory", max(4, plan.gpus), 1, {}),
        ("pinned memory", 3, 4, {"NCCL_P2P_DISABLE": "1"}),
        ("TCP", 3, 10, {"THESEUS_SHM": "0"}),
    ):
        arguments = {"way": way, "collectives": COLLECTIVES, "ranks": ranks, "size": size, "calls": calls // share}
        yield Part("drawn calls", "theseus_py.check.gpu.drawn", "run", plan.limit(20), arguments, settings)


def _bandwidth(plan: Plan) -> Iterator[Part]:
    sizes = [64 * _KIB, _MIB] if plan.emulated else [16 * _MIB, 256 * _MIB, _GIB]
    yield Part(
        "ceiling",
        "theseus_py.check.gpu.bandwidth",
        "ceilings",
        plan.limit(15),
        {"sizes": sizes, "duration": plan.duration},
    )
    size = _MIB if plan.emulated else 256 * _MIB
    arguments = {"size": size, "duration": plan.duration}
    yield Part("TBs of a copy", "theseus_py.check.gpu.bandwidth", "copy_blocks", plan.limit(15), arguments)
    lanes = [1, 2, 4] if plan.emulated else [1, 2, 4, 8, 16, 32]
    yield Part(
        "TBs of a plan", "theseus_py.check.gpu.bandwidth", "plan_blocks", plan.limit(20), {**arguments, "lanes": lanes}
    )


def _processes_and_nccl(plan: Plan) -> Iterator[Part]:
    collectives = ["all_reduce"] if plan.emulated and plan.quick else ["all_reduce", "all_gather", "alltoall"]
    arguments: dict[str, Any] = {"ranks": 2, "sizes": "1024,65536", "collectives": collectives}
    yield Part("2 processes", "theseus_py.check.gpu.collectives", "processes", plan.limit(25), arguments)
    if plan.emulated:
        return
    yield Part("NCCL", "theseus_py.check.gpu.collectives", "nccl_on_one_gpu", plan.limit(20), {"ranks": 2})
    if plan.gpus < 2:
        return
    for collective in COLLECTIVES:
        arguments = {"collective": collective, "sizes": plan.sizes, "duration": plan.duration}
        yield Part(f"{plan.gpus} GPUs", "theseus_py.check.gpu.collectives", "one_each", plan.limit(20), arguments)


def _kernels(plan: Plan) -> Iterator[Part]:
    sizes = [8, 64 * _KIB] if plan.emulated else [8, 64 * _KIB, _MIB, 64 * _MIB]
    collectives = ["all_reduce"] if plan.emulated or plan.quick else ["all_reduce", "all_gather", "alltoall"]
    seconds = plan.limit(20)
    arguments: dict[str, Any] = {"collectives": collectives, "sizes": sizes, "ranks": 2, "duration": plan.duration}
    yield Part(
        "generated kernels",
        "theseus_py.check.gpu.kernel_modes",
        "generated_against_interpreted",
        2 * seconds + 2,
        {**arguments, "seconds": seconds},
    )
    if not plan.emulated:
        tools = ["memcheck"] if plan.quick else ["memcheck", "racecheck"]
        arguments = {"tools": tools, "collectives": ["all_reduce"], "ranks": 2, "seconds": 20.0}
        yield Part("sanitizer", "theseus_py.check.gpu.kernel_modes", "sanitize", 20.0 * len(tools) + 2, arguments)
