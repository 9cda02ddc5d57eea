"""The sample of `make test` covers each matrix, and `make test-all` loses nothing."""

import fnmatch
import itertools
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from sampling import MARKED, covering
from stages import NAMES

TESTS = Path(__file__).resolve().parents[1]


def test_a_sample_covers_every_parameter_value():
    cases = [{"a": a, "b": b, "c": c} for a, b, c in itertools.product(range(5), "xyz", (True, False))]
    picked = [cases[index] for index in covering(cases, 5)]
    assert [len({case[name] for case in picked}) for name in "abc"] == [5, 3, 2]
    assert sorted(covering(cases, 99)) == list(range(len(cases)))


def collected(sample, *arguments):
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", *arguments]
    environment = {**os.environ, "THESEUS_TEST_SAMPLE": sample}
    done = subprocess.run(command, env=environment, cwd=TESTS.parent, capture_output=True, text=True)
    assert done.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED), done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sample", "markers", "cases"), [("1", "not slow", 0), ("1", "slow", 1), ("rest", "", 3), ("", "", 4)]
)
def test_only_the_sample_leaves_tests_out(sample, markers, cases):
    assert collected(sample, "-m", markers, "tests/device/test_flags.py").count("test_are_needed[") == cases


@pytest.mark.exhaustive
def test_the_rest_has_the_tests_that_the_sample_runs_at_a_smaller_size():
    files = [
        str(file.relative_to(TESTS.parent))
        for file in TESTS.rglob("test_*.py")
        if re.search(r"\bsized\(", file.read_text())
    ]
    assert set(re.findall(r"^(tests/.*?)::", collected("rest", *files), re.MULTILINE)) == set(files)


@pytest.mark.slow
def test_every_pattern_marks_a_test():
    output = collected("")
    if "::not_built" in output:
        pytest.skip("the C++ tests are not built: run make tests-build")
    names = re.findall(r"^tests/(.*)", output, re.MULTILINE)
    assert [pattern for each in MARKED.values() for pattern in each if not fnmatch.filter(names, pattern)] == []


def ids_in(output):
    return sorted(re.findall(r"^tests/(.*::.*)", output, re.MULTILINE))


@pytest.mark.slow
def test_every_quick_test_is_in_one_default_stage():
    quick = ("-m", "not (slow or realtime or nvidia)")
    by_stage = [collected("1", f"--stage={stage}", *quick) for stage in NAMES]
    assert ids_in("".join(by_stage)) == ids_in(collected("1", *quick))
