"""`python -m benchmarks.figures`: the manual's tables come from the stored measurements, misses included."""

import math
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.figures import measurements, pages
from benchmarks.figures.catalog import Claim, Figure, FigureError, Run
from benchmarks.figures.measurements import Measurement
from benchmarks.harness import Result

ROOT = Path(__file__).resolve().parents[2]
RUN = Run("steps --many", "steps", (Figure("step time", "^time", "a step"), Figure("speed", "^speed")))


def results(small, large, speed=2.0):
    times = [Result("time, small", small, 1.0, "x"), Result("time, large", large, 1.0, "x")]
    return [*times, Result("speed", speed, 1.5, "GB/s", at_least=True, spread=(1.9, 2.2))]


def parts_of(*repeats):
    return pages.parts([RUN], {RUN.command: Measurement("a machine", list(repeats))})


def test_the_pages_show_the_stored_measurements():
    subprocess.run([sys.executable, "-m", "benchmarks.figures", "--check"], cwd=ROOT, check=True)


def test_a_figure_is_the_median_of_each_repeats_worst_result():
    parts = parts_of(results(0.5, 1.4), results(1.2, 0.7), results(0.9, 0.8))
    assert "| `steps --many` | step time | 1.2 | 0.9-1.4 |\n" in parts["steps"]
    assert parts["targets"].endswith(
        "| `steps --many` | step time | 1.2 | ≤ 1 | no |\n| | speed | 2 GB/s | ≥ 1.5 GB/s | yes |\n"
    )
    assert parts["headline"].endswith("| a step | 1.2 |\n")


def test_a_single_run_shows_the_spread_of_its_rounds():
    assert parts_of(results(0.5, 0.6))["steps"].endswith("| | speed | 2 GB/s | 1.9-2.2 |\n")


@pytest.mark.parametrize(("value", "text"), [(1.0004, "1.0004"), (5613.0, "5,610"), (math.inf, "never")])
def test_a_miss_differs_from_its_target(value, text):
    assert pages.shown(Result("time", value, 1.0, "x")) == text


def test_a_papers_claim_stands_beside_our_figure():
    stored = {RUN.command: Measurement("a machine", [results(0.5, 0.6)])}
    claim = Claim("Paper", "It is fast.", "We take {}.", ((RUN.command, "^time"),))
    assert pages.parts([RUN], stored, [claim])["Paper"].endswith("| It is fast. | We take 0.6. |\n")
    with pytest.raises(FigureError, match="no run"):
        pages.parts([RUN], stored, [Claim("Paper", "", "{}", (("other", "^time"),))])


def test_a_miss_cannot_be_left_out():
    with pytest.raises(FigureError, match="misses 'memory'"):
        parts_of([*results(0.5, 0.6), Result("memory", 3, 2, "MB")])


def test_a_run_can_bring_a_table_of_its_own():
    run = Run(RUN.command, RUN.table, RUN.figures, details="cells")
    measured = Measurement("a machine", [results(0.5, 0.6)], [["", "step"], ["ddp", "hangs"]])
    stored = measurements.loads(measurements.dumps({run.command: measured}))
    assert pages.parts([run], stored)["cells"] == "| | step |\n|---|---|\n| ddp | hangs |\n"
    with pytest.raises(FigureError, match="has reported no 'cells'"):
        pages.parts([run], {run.command: Measurement("a machine", measured.repeats)})


def test_runs_on_another_machine_are_named():
    machines = {"first": "a laptop", "second": "a server", "third": "a server"}
    runs = [Run(command, RUN.table, RUN.figures) for command in machines]
    stored = {command: Measurement(machine, [results(0.5, 0.6)]) for command, machine in machines.items()}
    assert pages.parts(runs, stored)["machine"] == "The machine: a server.\n`first` ran on a laptop.\n"


def test_a_pattern_must_match_results_of_one_kind():
    with pytest.raises(FigureError, match="no result"):
        Figure("memory", "^memory").of([results(0.5, 0.6)])
    with pytest.raises(FigureError, match="different targets or units"):
        Figure("all", "e").of([results(0.5, 0.6)])


def test_only_the_marked_parts_of_a_page_change():
    page = "before\n<!-- figures: steps -->\n{}<!-- end -->\nafter\n"
    assert pages.fill({"page": page.format("old\n")}, {"steps": "new \\1\n"}) == {"page": page.format("new \\1\n")}
    with pytest.raises(FigureError, match="headline"):
        pages.fill({"page": page.format("")}, {"steps": "", "headline": ""})


def test_measurements_survive_their_file():
    stored = {RUN.command: Measurement("a machine", [results(0.5, math.inf), results(0.4, 0.6)])}
    assert measurements.loads(measurements.dumps(stored)) == stored


@pytest.mark.parametrize("text", ["", "[]", '{"version": 2, "runs": {}}', '{"version": 1, "runs": {"a": {}}}'])
def test_an_unreadable_file_is_refused(text):
    with pytest.raises(FigureError, match="cannot be read"):
        measurements.loads(text)
