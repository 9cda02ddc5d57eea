"""The sample of `make test` covers each matrix, and `make test-all` loses nothing."""

import fnmatch
import itertools
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from sampling import SLOW_CPP, UNSAMPLED_CPP, covering

TESTS = Path(__file__).resolve().parents[1]


def test_a_sample_covers_every_parameter_value():
    cases = [{"a": a, "b": b, "c": c} for a, b, c in itertools.product(range(5), "xyz", (True, False))]
    picked = [cases[index] for index in covering(cases, 5)]
    assert [len({case[name] for case in picked}) for name in "abc"] == [5, 3, 2]
    assert sorted(covering(cases, 99)) == list(range(len(cases)))


def test_only_the_sample_leaves_tests_out():
    def collected(sample, slow):
        command = [sys.executable, "-m", "pytest", "-q", "--collect-only", TESTS / "device" / "test_flags.py"]
        environment = {**os.environ, "THESEUS_TEST_SAMPLE": sample, "THESEUS_TEST_SLOW": slow}
        return subprocess.check_output(command, env=environment, text=True).count("test_are_needed[")

    assert (collected("1", ""), collected("1", "1"), collected("", "")) == (0, 1, 4)


def test_slow_cpp_tests_exist():
    files = [file for folder in ("emu", "unit/compiler", "unit/engines") for file in TESTS.glob(f"{folder}/*_test.cc")]
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", *files]
    output = subprocess.check_output(command, env={**os.environ, "THESEUS_TEST_SAMPLE": ""}, text=True)
    if "::not_built" in output:
        pytest.skip("the C++ tests are not built: run make tests-build")
    names = re.findall(r"_test\.cc::(\S+)", output)
    assert [pattern for pattern in SLOW_CPP + UNSAMPLED_CPP if not fnmatch.filter(names, pattern)] == []
