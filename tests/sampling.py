"""What `make test` leaves to `make test-all`. It sets THESEUS_TEST_SAMPLE=1; without that variable everything runs.

- `@pytest.mark.sample(n)` keeps n cases of a parametrized test, chosen to cover as many parameter values as possible.
  THESEUS_TEST_HALF=1 keeps half as many, as `make test` does unless it runs the slow tests.
- `@pytest.mark.slow` leaves out a test or one case. Use it for one of many seconds, where quicker tests cover the
  feature. THESEUS_TEST_SLOW=1 keeps these, as CI does.
- `sized(full, sample)` chooses the size of a loop, such as the number of random examples.
- `UNSAMPLED_CPP` lists the cases of C++ matrices that are outside the sample, and `SLOW_CPP` the slow ones.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase

import pytest

SAMPLE = os.environ.get("THESEUS_TEST_SAMPLE") == "1"
SLOW = os.environ.get("THESEUS_TEST_SLOW") == "1"
HALF = os.environ.get("THESEUS_TEST_HALF") == "1"

UNSAMPLED_CPP = (
    # The full product of algorithms, types and operations. The case with 2 ranks stays, and that with 3 is slow.
    "Ranks/DeviceMatrix.*/[!12]",
    "Ranks/DeviceMatrixOfHosts.*/[!0]",
    # Compiles a kernel for every type and operation. GpuCollectives and GpuLoadedPlans run a sample of them.
    "GpuMatrix.*",
)
SLOW_CPP = (
    "GeneratedKernels.Give*",
    "Topologies/EveryOption.*/Topology[36789]",
    "Topologies/EveryOption.*/Topology10",
    "Ranks/DeviceMatrix.*/2",
    "GpuBits.*",
)


def sized(full: int, sample: int) -> int:
    return sample if SAMPLE else full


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


def is_among(item: pytest.Item, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(item.name, pattern) for pattern in patterns)


def left_out(items: Sequence[pytest.Item]) -> set[pytest.Item]:
    """Return the items that are not part of the sample."""
    dropped = set()
    matrices = defaultdict(list)
    for item in items:
        slow = item.get_closest_marker("slow") or is_among(item, SLOW_CPP)
        if (slow and not SLOW) or is_among(item, UNSAMPLED_CPP):
            dropped.add(item)
        elif marker := item.get_closest_marker("sample"):
            matrices[item.nodeid.partition("[")[0], marker.args[0]].append(item)
    for (_, count), cases in matrices.items():
        kept = covering([case.callspec.params for case in cases], (count + 1) // 2 if HALF else count)
        dropped.update(case for index, case in enumerate(cases) if index not in kept)
    return dropped
