"""How the scoreboard judges a cell, and that it keeps its measurements."""

import math
import subprocess
from argparse import Namespace
from dataclasses import replace
from itertools import accumulate

import pytest

from benchmarks.rigs import disturb
from benchmarks.rigs.steps import Step, differences, steps_in
from benchmarks.scoreboard import jobs
from benchmarks.scoreboard.board import Setup
from benchmarks.scoreboard.judge import Blame, Claims, Fault, Phase, bound_of, communication_share, judge
from benchmarks.scoreboard.measure import _phases

NIC = "eth1 of host1"
REFERENCE = [Step(number, 1.0, 0.5) for number in range(1, 50)]
TENTH = Fault(nic=0.1)
HEALS = [2.8] * 3 + [1.2] * 5


def phase(times, **more):
    steps = [replace(step, end=end) for step, end in zip(REFERENCE, accumulate([7, *times]), strict=False)]
    return Phase(steps, 1, **{"nic": NIC, "rank": 2, "wire": [0.2, 0.2], **more})


HEALTHY, SLOW, HUNG = phase([1] * 3, nic_share=0.5), phase([2.8] * 3), phase([], failure="hangs")


def cell(ours, nccl=SLOW, fault=TENTH):
    return judge(fault, ours, nccl, HEALTHY, REFERENCE, 1e-4, REFERENCE)


def test_steps_are_told_apart_by_program():
    lines = ["tp_fsdp step 1 loss 9 norm 9 at 1.0", "a warning", "fsdp step 1 loss 1e-3 norm inf at 2.5"]
    assert steps_in(lines, "fsdp") == [Step(1, 0.001, math.inf, 2.5)]


@pytest.mark.parametrize("step", [Step(1, 1.0, 1.0), Step(1, 1.001, 0.5), Step(1, math.nan, 0.5), Step(99, 1.0, 0.5)])
def test_a_wrong_value_is_found(step):
    assert len(differences([step, Step(2, 1.00001, 0.5)], REFERENCE, 1e-4)) == 1


@pytest.mark.parametrize(("left", "bound"), [(1, 1), (0.5, 0.8 + 0.4 / 1.5), (0, 1.2)])
def test_the_bound_spreads_the_bytes_over_what_is_left(left, bound):
    assert bound_of(Fault(nic=left), HEALTHY, SLOW) == pytest.approx(bound)
    assert bound_of(Fault(nic=left), phase([1], wire=[0, 0.2]), SLOW) == 1
    assert communication_share(HEALTHY) == 0.2


@pytest.mark.parametrize(
    ("times", "slow_steps"), [(HEALS, 3), ([2.8, 1.2, *HEALS], 5), ([2.2] * 8, None), (HEALS + [2.8] * 3, None)]
)
def test_a_trial_or_a_relapse_is_no_healing(times, slow_steps):
    assert cell(phase(times)).slow_steps == slow_steps


def test_a_fault_that_computation_hides_needs_no_healing():
    assert not cell(HEALTHY, HEALTHY).needs_healing


def test_a_job_whose_load_stays_on_the_nic_has_not_healed():
    assert [cell(phase(HEALS, nic_share=share)).slow_steps for share in (0.1, 0.48)] == [3, None]


def test_the_steps_after_a_fault_must_be_right_too():
    assert cell(phase(HEALS, later=[Step(10, 1.0, 1.0)])).wrong_values == [
        "the gradient norm of step 10 is 1 instead of 0.5"
    ]


def test_one_bit_counts_under_a_fault_and_after_it():
    same, close = phase(HEALS), Step(9, 1 + 2**-23, 0.5, 30)
    cells = map(cell, [same, replace(same, steps=[*same.steps[:-1], close]), replace(same, later=[close])])
    words = [dict(zip(jobs.HEADERS[1:], jobs.words_of(each), strict=True)) for each in cells]
    assert [(each["values"], each["NCCL's bits"]) for each in words] == [("right", "same"), *[("right", "OTHER")] * 2]


@pytest.mark.parametrize(
    ("share", "later", "word"),
    [
        (0.1, [0.1, 0.3, 0.48, 0.5], "2 steps"),
        (0.1, [0.1, 0.1, 0.1, 0.5], "not back"),
        (0.1, [0.5, 0.5, 0.1, 0.1], "not back"),
        (0.5, [0.5] * 4, "-"),
    ],
)
def test_the_load_must_go_back_and_stay(share, later, word):
    judged = cell(phase(HEALS, nic_share=share, later_shares=later))
    assert jobs.words_of(judged)[jobs.HEADERS.index("back after") - 1] == word


def test_a_rank_that_has_ended_is_no_target_of_a_disturbance(monkeypatch):
    with subprocess.Popen(["true"]) as ended:
        monkeypatch.setattr(disturb, "_ranks", lambda: [ended.pid])
    monkeypatch.setattr(disturb, "_SEARCH_SECONDS", 0)
    with pytest.raises(SystemExit, match=str(disturb.NO_TARGET)):
        disturb._state_folder()


def test_a_dead_nic():
    assert cell(phase([15] * 5), HUNG, Fault(nic=0)).slow_steps is None
    assert jobs.words_of(cell(HUNG, HUNG, Fault(nic=0)))[:6] == ["-", "hangs", "stops", "-", "-", "not healed"]
    assert jobs.words_of(cell(phase([9, *[1.5] * 5]), HUNG, Fault(nic=0)))[3:6] == ["-", "1.25", "1 steps"]


@pytest.mark.parametrize(
    ("fault", "times", "claims", "untruths"),
    [
        (TENTH, HEALS, Claims(8, 9, [Blame(NIC, 0.12, True)]), []),
        (TENTH, HEALS, None, ["has no record to read"]),
        (TENTH, HEALS, Claims(18, 9), ["counts 18 steps of 9", "does not name the NIC"]),
        (TENTH, HEALS, Claims(9, 9, [Blame(NIC, 0.1, False)]), ["says that the job did not heal"]),
        (TENTH, [2.8], Claims(9, 9, [Blame(NIC, 1, True)]), ["puts the NIC at 100%", "says that the job healed"]),
        (Fault(), [1], Claims(9, 9, [Blame(NIC, 0.5, True)]), [f"blames the healthy {NIC}"]),
        (Fault(gpu=2), [2], Claims(9, 9, waited_for=2, others=[("late", "rank 2")]), []),
        (Fault(), [1], Claims(9, 9, others=[("late", "rank 2")]), ["finds late at rank 2"]),
        (Fault(), [1], Claims(9, 9, suspects=[[NIC, "eth0 of a"]]), [f"suspects {NIC} or eth0 of a"]),
        (Fault(), [1], Claims(9, 9, final_steps=(11, 10)), ["counts 11 steps of 10"]),
        (Fault(gpu=2), [2], Claims(9, 9, waited_for=0), ["does not name the slow rank"]),
    ],
)
def test_the_report_is_held_against_what_happened(fault, times, claims, untruths):
    assert cell(phase(times, claims=claims), fault=fault).untruths == untruths


@pytest.mark.parametrize("busy", [replace(SLOW, **{load: 0.6}) for load in ("saturated", "busiest_thread", "stolen")])
def test_either_job_can_be_limited_by_the_cpu(busy):
    assert [cell(*both).cpu_limited for both in ((SLOW, SLOW), (busy, SLOW), (SLOW, busy))] == [False, True, True]


def test_wrong_values_after_a_jobs_only_fault_count():
    trial = Namespace(
        advance=lambda *_: "",
        phase=lambda *_: SLOW,
        recovered=lambda made, *_: replace(made, later=[Step(len(made.steps) + 1, 2.0, 0.5)]),
        avoids_a_nic=lambda _: False,
        ended=lambda made: made,
    )
    wrong = {column: bool(cell(made).wrong_values) for column, made in _phases(trial, ["tenth"], theseus=True)}
    assert wrong == {"healthy": False, "tenth": True}


@pytest.mark.parametrize(("keep", "count"), [("all", 1), ("baselines", 2), ("none", 6)])
def test_a_run_measures_only_what_it_does_not_keep(keep, count, tmp_path, monkeypatch):
    store, measured = jobs.Store(tmp_path, Setup()), []

    def measure(row, columns, *_):
        measured.extend(columns)
        return [(column, replace(SLOW, steps=[Step(1, math.nan, 0.5), *SLOW.steps[1:]])) for column in columns]

    monkeypatch.setattr(jobs, "measure", measure)
    monkeypatch.setattr(jobs, "references", lambda *programs, **_: {each.name: REFERENCE for each in programs})
    monkeypatch.setattr(jobs, "bits_of_nccl", lambda row, setup, steps: measured.append("bits") or REFERENCE[:steps])
    given = Namespace(rows=["ddp"], columns=["half", "tenth"], stack="theseus", keep=keep, patience=1)
    jobs.measure_missing(store, given)
    store.file("ddp", "theseus.half").write_text("{")
    assert jobs.cell_of(store, "theseus", "ddp", "half") is None
    measured.clear()
    jobs.measure_missing(store, given)
    assert len(measured) == count
    assert jobs.cell_of(store, "theseus", "ddp", "half").wrong_values == ["the loss of step 1 is nan instead of 1"]
    assert jobs.cell_of(store, "plugin", "ddp", "half") is None
    for other in (Setup(layout="4x2"), Setup(network="verbs")):
        assert jobs.cell_of(jobs.Store(tmp_path, other), "theseus", "ddp", "half") is None


def test_the_time_to_measure_adds_up_over_runs(tmp_path, monkeypatch):
    clock = iter([0, 60, 180, 1000, 1240])
    monkeypatch.setattr(jobs, "time", Namespace(monotonic=lambda: next(clock)))
    store = jobs.Store(tmp_path, Setup())
    store.save("ddp", "reference", REFERENCE)
    store.save("ddp", "nccl.healthy", HEALTHY)
    jobs.Store(tmp_path, Setup()).save("ddp", "theseus.healthy", HEALTHY)
    assert [store.minutes(["ddp"], jobs.measurements_of("theseus", ["healthy"], each)) for each in (True, False)] == [
        7,
        4,
    ]


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"memory": 8 << 20}, []),
        ({"memory": 9 << 20}, ["9 MiB"]),
        ({"launches": [["a", "c"]]}, ["launches c instead of b"]),
        ({"launches": []}, ["not known"]),
        ({"steps": [Step(1, 1.0 + 1e-9, 0.5), *HEALTHY.steps[1:]]}, ["step 1"]),
    ],
)
def test_a_healthy_job_is_compared_with_nccl_exactly(change, words):
    nccl = replace(HEALTHY, launches=[["a", "b"]])
    found = cell(replace(nccl, **change), nccl, Fault()).unlike_nccl
    assert all(word in text for word, text in zip(words, found, strict=True))
