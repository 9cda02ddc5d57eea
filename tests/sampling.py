"""What `make test` leaves to `make test-all`. It sets THESEUS_TEST_SAMPLE=1; without that variable everything runs.

- `@pytest.mark.sample(n)` keeps n cases of a parametrized test, chosen to cover as many parameter values as possible.
- `@pytest.mark.slow` leaves out a test or one case. Use it only if a quicker test covers the same code.
  THESEUS_TEST_SLOW=1 keeps these in the sample, as CI does.
- `sized(full, sample)` chooses the size of a loop, such as the number of random examples.
- `SLOW_CPP` lists the cases of C++ matrices that are outside the sample.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase

import pytest

SAMPLE = os.environ.get("THESEUS_TEST_SAMPLE") == "1"
SLOW = os.environ.get("THESEUS_TEST_SLOW") == "1"

SLOW_CPP = (
    # The full product of algorithms, types and operations. The cases with 2 and 3 ranks stay.
    "Ranks/DeviceMatrix.*/[!12]",
    "Ranks/DeviceMatrixOfHosts.*/[!0]",
    # Compiles a kernel for every type and operation. GpuCollectives and GpuLoadedPlans run a sample of them.
    "GpuMatrix.*",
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


def left_out(items: Sequence[pytest.Item]) -> set[pytest.Item]:
    """Return the items that are not part of the sample."""
    dropped = set()
    matrices = defaultdict(list)
    for item in items:
        slow = item.get_closest_marker("slow") and not SLOW
        if slow or any(fnmatchcase(item.name, pattern) for pattern in SLOW_CPP):
            dropped.add(item)
        elif marker := item.get_closest_marker("sample"):
            matrices[item.nodeid.partition("[")[0], marker.args[0]].append(item)
    for (_, count), cases in matrices.items():
        kept = covering([case.callspec.params for case in cases], count)
        dropped.update(case for index, case in enumerate(cases) if index not in kept)
    return dropped
