"""Gloo is the oracle: drawn programs give the same results on it and on Theseus, and the same ranks fail."""

import importlib
import subprocess
import sys
from pathlib import Path

import pytest
from sampling import sized

FOLDER = Path(__file__).with_name("differential")


@pytest.mark.sized
@pytest.mark.timeout(1200)
def test_drawn_programs_agree_with_gloo():
    count = sized(60, 6)
    command = [sys.executable, FOLDER / "compare.py", "--count", str(count)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout.endswith(f"{count} programs agree with gloo, 0 differ\n"), done.stdout + done.stderr
    assert "\n0 steps have a signal" not in done.stdout


def compare_life_cycles(count, *options):
    command = [sys.executable, FOLDER / "compare_life_cycles.py", "--count", str(count), *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout.endswith(f"{count} life cycles agree with gloo, 0 differ\n"), done.stdout + done.stderr
    return done.stdout


@pytest.mark.sized
@pytest.mark.timeout(1800)
def test_drawn_life_cycles_agree_with_gloo():
    assert ", 0 with a restart" not in compare_life_cycles(sized(500, 12))


@pytest.mark.exhaustive
@pytest.mark.realtime
@pytest.mark.timeout(1800)
def test_a_job_heals_at_the_end_of_a_drawn_life_cycle():
    compare_life_cycles(8, "--agents")


@pytest.fixture
def compare(monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    return importlib.import_module("compare")


def test_the_comparison_sees_wrong_data_and_a_rank_that_does_not_fail(compare):
    program = next(each for each in map(compare.draw, range(100)) if each.fault and each.fault.ending == "destroy")
    steps = {rank: window[-1] for rank, window in program.failing_steps().items()}

    def outcomes():
        made = [compare.Outcome([["a"]] * steps.get(rank, 0), "error", 1) for rank in range(program.size)]
        made[program.fault.rank] = compare.Outcome([["a"]] * program.fault.step)
        return made

    rank = max(steps, key=steps.get)
    assert steps[rank] > 0
    assert compare.differences(program, outcomes(), outcomes()) == []
    wrong, passes = outcomes(), outcomes()
    wrong[rank].results[0] = ["b"]
    passes[rank] = compare.Outcome([["a"]] * len(program.steps))
    assert "gloo has ['a'], we ['b']" in compare.differences(program, outcomes(), wrong)[0]
    assert "it has to fail" in compare.differences(program, outcomes(), passes)[0]


@pytest.mark.slow
def test_on_the_pinned_torch_almost_everything_is_drawn():
    """The probe would take a defect in the drawn calls for something that gloo lacks."""
    command = [sys.executable, FOLDER / "compare.py", "--count", "0", "--verbose"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stdout.startswith("this torch's gloo lacks [('gather', 'complex64')]\n")
