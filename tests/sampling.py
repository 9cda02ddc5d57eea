"""Decides where each test runs. The Makefile selects by these markers; a plain `pytest` runs everything.

- No marker: `make test`, or the stage of CI that stages.py gives its file.
- `slow`: `make test-slow`. Use it for a test of several CPU seconds, where quicker tests cover the feature.
- `realtime`: `make test-scenarios`, with nothing beside it. Use it if the outcome depends on real rates or timers.
- `nvidia`: `make test-nvidia` and `make test-training`, which install NVIDIA's NCCL and PyTorch's CUDA build.
- `exhaustive`: the same targets with ALL=1. Use it for a test that is too long to run with the others.
- `sample(n)` keeps n cases of a parametrized test, chosen to cover as many parameter values as possible. Half of them
  become `slow`, and the cases outside the sample `exhaustive`. The choice depends on the parameters alone.

THESEUS_TEST_SAMPLE=1 leaves out the exhaustive tests, and makes `sized(full, sample)` choose the smaller size.
THESEUS_TEST_SAMPLE=rest runs only what that leaves out: the exhaustive tests, and at their full size those of
Hypothesis and those marked `sized`.
"""

from __future__ import annotations

import fnmatch
import os
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence

import pytest
import stages
from hypothesis import is_hypothesis_test

SAMPLE = os.environ.get("THESEUS_TEST_SAMPLE") == "1"
REST = os.environ.get("THESEUS_TEST_SAMPLE") == "rest"

# For whole folders, and for C++ tests, which cannot carry a marker: patterns of ids below tests/.
MARKED = {
    "exhaustive": (
        # The full product of algorithms, types and operations. The case with 2 ranks stays, and that with 3 is slow.
        "unit/engines/*::Ranks/DeviceMatrix.*/[!12]",
        "unit/engines/*::Ranks/DeviceMatrixOfHosts.*/[!0]",
        # Compiles a kernel for every type and operation. GpuCollectives and GpuLoadedPlans run a sample of them.
        "emu/*::GpuMatrix.*",
        # Compiles for minutes while the cache of kernels is empty. GiveThemAsStraightCode and GpuBits stay.
        "*::GeneratedKernels.GiveTheHostsBits",
        "unit/compiler/*::Topologies/EveryOption.*/Topology[67]",
    ),
    "slow": (
        "*::GeneratedKernels.GiveThemAsStraightCode",
        "unit/compiler/*::Topologies/EveryOption.*/Topology[3589]",
        "unit/compiler/*::Topologies/EveryOption.*/Topology10",
        "unit/engines/*::Ranks/DeviceMatrix.*/2",
        "emu/*::GpuBits.*",
        "*::Cases/GpuHotSwap.InAProcessOfItsOwn/SurvivesRandomUpdates",
        "*::Multilevel.EveryPlanIsProvenAndEachRankAloneGetsItsPart",
        "*::Compile.ARankAloneGetsItsPartOfTheWhole",
        "*::Compile.WaitsForNothingTwice",
        "*::Simulation.FindsNoViolation*",
        "*::ControlPlaneSimulation.FramesArriveOnceAndInOrderAndOnlyTheDeadAreCalledDead",
        "*::DeviceVectors.ServeEveryCountAndAlignment",
        "*::Ranks/DeviceInterpreter.GivesTheHostsBits/5",
        "cluster/*",
    ),
    "realtime": (
        *(
            f"cluster/test_{name}.py::*"
            for name in ("cables", "chaos", "finetune", "leaf_spine", "leveller", "network", "probe", "torchft")
        ),
        "cluster/test_lifetimes.py::*heals*",
        "*::Preemption.WorksBehindAVirtualNic",
        "*::GpuHosts.FailOverFromASlowRail",
        "training/*",
    ),
    "nvidia": (
        "real_nccl/*",
        "training/*",
        "abi/test_cupy.py::*",
        "abi/test_process_group_nccl.py::*",
        "abi/test_auto.py::test_an_unchanged_torch_job*",
    ),
}


def sized(full: int, sample: int) -> int:
    return sample if SAMPLE else full


def is_selected(item: pytest.Item) -> bool:
    if item.get_closest_marker("exhaustive"):
        return not SAMPLE
    return not REST or bool(item.get_closest_marker("sized")) or is_hypothesis_test(getattr(item, "obj", None))


def stage_of(item: pytest.Item) -> str | None:
    return stages.stage_of(item.nodeid.removeprefix("tests/"), {marker.name for marker in item.iter_markers()})


def covering(cases: Sequence[Mapping[str, object]], count: int) -> list[int]:
    """Return the indices of `count` cases. Each pick has the parameter values that were picked least often so far."""
    values = [[(name, repr(value)) for name, value in case.items()] for case in cases]
    uses: defaultdict[tuple[str, str], int] = defaultdict(int)
    left = list(range(len(cases)))
    picked = []
    while left and len(picked) < count:
        best = min(left, key=lambda index: sum(uses[value] for value in values[index]))
        left.remove(best)
        picked.append(best)
        for value in values[best]:
            uses[value] += 1
    return picked


def sample_of(cases: Sequence[pytest.Item], count: int) -> list[pytest.Item]:
    return [cases[index] for index in covering([case.callspec.params for case in cases], count)]


def mark(items: Sequence[pytest.Item]) -> None:
    """Add the markers that follow from MARKED and from the samples."""
    patterns = {name: re.compile("|".join(map(fnmatch.translate, each))) for name, each in MARKED.items()}
    matrices = defaultdict(list)
    for item in items:
        for name, pattern in patterns.items():
            if pattern.match(item.nodeid.removeprefix("tests/")):
                item.add_marker(name)
        if (marker := item.get_closest_marker("sample")) and not item.get_closest_marker("exhaustive"):
            matrices[item.nodeid.partition("[")[0], marker.args[0]].append(item)
    for (_, count), cases in matrices.items():
        kept = sample_of(cases, count)
        quick = sample_of([case for case in cases if not case.get_closest_marker("slow")], (count + 1) // 2)
        for case in cases:
            if case not in quick:
                case.add_marker("slow" if case in kept else "exhaustive")
