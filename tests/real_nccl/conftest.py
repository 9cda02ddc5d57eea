import os
from collections import Counter

import pytest

from benchmarks.rigs import real_nccl
from benchmarks.rigs.real_nccl import NEWEST, OF_PYTORCH, OLDEST


def only_in_full_runs(*versions):
    return [pytest.param(each, marks=pytest.mark.exhaustive) for each in versions]


def release_of(version):
    if "THESEUS_TEST_REAL_NCCL" not in os.environ:
        pytest.skip("NVIDIA's NCCL is not unpacked for the emulated machine: run make test-real-nccl")
    return real_nccl.release(version)


@pytest.fixture
def newest():
    return release_of(NEWEST)


@pytest.fixture(params=only_in_full_runs(OLDEST))
def oldest(request):
    return release_of(request.param)


@pytest.fixture(params=[*only_in_full_runs(OLDEST, *OF_PYTORCH), NEWEST])
def release(request):
    return release_of(request.param)


@pytest.fixture(params=["2.28.9", *only_in_full_runs("2.27.5", "2.29.7", NEWEST)])
def of_users(request):
    """For what differs between the releases that PyTorch ships."""
    return release_of(request.param)


def pytest_terminal_summary(terminalreporter):
    """Counts the cases of test_torch.py by backend and library."""
    ran, passed = Counter(), Counter()
    for outcome in ("passed", "failed", "xfailed"):
        for report in terminalreporter.getreports(outcome):
            if stack := dict(getattr(report, "user_properties", ())).get("stack"):
                ran[stack] += 1
                passed[stack] += report.passed
    for stack in sorted(ran):
        terminalreporter.write_line(f"{stack}: {passed[stack]} of {ran[stack]} cases pass")
