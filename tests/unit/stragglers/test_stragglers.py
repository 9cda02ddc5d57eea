"""The analysis of stragglers, on simulated jobs whose hosts' clocks do not agree."""

import numpy as np
import pytest

from benchmarks.watching.timed_jobs import BYTES, GRADIENT_SECONDS, Job, Outcome, overlapped, three_d
from theseus_py.stragglers.analysis import Analysis
from theseus_py.stragglers.timeline import ROW, stage_of

SHAPE = 2, 3, 2


def slowed(ranks, factor, of=12):
    return np.where(np.isin(np.arange(of), ranks), factor, 1.0)


def faults(outcome):
    return {ranks for _, severity, ranks in outcome.causes if severity == "fault"}


@pytest.mark.parametrize("knows_steps", [True, False])
def test_a_slow_gpu_is_named_and_not_the_ranks_that_it_makes_late(knows_steps):
    outcome = Outcome(three_d(SHAPE, 20, lambda _: slowed(7, 1.1)), knows_steps=knows_steps)
    assert outcome.causes == {("late", "fault", (7,))}
    assert outcome.analysis.findings[0].host == "host1"
    assert max(outcome.waited_for, key=outcome.waited_for.get) == 7


def test_a_tensor_group_that_is_slow_as_a_whole_is_named():
    assert faults(Outcome(three_d(SHAPE, 20, lambda _: slowed([2, 3], 1.2)))) == {(2,), (3,)}


@pytest.mark.parametrize("make", [lambda speeds: three_d(SHAPE, 16, speeds), lambda speeds: overlapped(12, 16, speeds)])
def test_the_cost_is_what_the_job_loses(make):
    healthy, slow = make(lambda _: 1.0), make(lambda _: slowed(4, 1.3))
    (finding,) = Outcome(slow).analysis.findings
    assert finding.cost == pytest.approx(1 - healthy.step_ends[-1] / slow.step_ends[-1], rel=0.15)


def test_a_finding_outlasts_one_good_step_and_ends_with_its_cause():
    outcome = Outcome(three_d(SHAPE, 32, lambda step: slowed(7, 1.2 if step < 22 and step != 17 else 1)))
    assert {steps for steps, _ in outcome.told} >= set(range(16, 23))
    assert not outcome.analysis.findings


def test_a_gross_delay_is_a_note_until_it_has_persisted():
    outcome = Outcome(three_d(SHAPE, 6, lambda _: slowed(7, 3)))
    assert outcome.causes == {("late", "note", (7,))}
    (late,) = outcome.analysis.late
    assert late.waited < late.others_waited - 0.3


def test_a_long_stage_is_a_note():
    stage = tuple(range(6, 12))
    assert Outcome(three_d(SHAPE, 18, lambda _: slowed(stage, 1.5))).causes == {("long_stage", "note", stage)}


def test_uneven_batches_are_a_note():
    draw = np.random.default_rng(1)
    outcome = Outcome(three_d((1, 12, 1), 40, lambda _: draw.lognormal(0, 0.2, 12)))
    assert outcome.causes == {("uneven_work", "note", ())}


def test_a_slow_nic_makes_no_rank_late():
    outcome = Outcome(three_d(SHAPE, 20, lambda _: 1.0, network=slowed([2, 4], 20)))
    assert not outcome.causes


@pytest.mark.parametrize("every", [2, 10])
def test_checkpoints_are_waited_for_but_no_fault(every):
    outcome = Outcome(three_d((1, 4, 1), 40, lambda step: slowed(0, 1 if step % every else 4, 4)))
    assert not faults(outcome)
    assert max(outcome.waited_for, key=outcome.waited_for.get) == 0


def test_an_evaluation_in_which_one_rank_does_more_is_no_fault():
    job = three_d((1, 4, 1), 40, lambda step: slowed(0, 2 if 5 <= step < 35 else 1, 4))
    del job.step_ends[5:35]
    assert not faults(Outcome(job))


def test_a_busy_core_is_no_fault():
    draw = np.random.default_rng(2)
    assert not faults(Outcome(three_d((1, 4, 1), 150, lambda _: slowed(1, 1 + draw.exponential(0.1), 4))))


def test_overlap_does_not_magnify_a_small_difference():
    assert not Outcome(overlapped(4, 20, lambda _: slowed(1, 1.02, 4))).causes


def test_a_rank_with_untimed_calls_is_no_fault():
    job = three_d((1, 4, 1), 20, lambda _: slowed(1, 1.3, 4))
    job.calls[1] += [(0, 0, end * 1e9, 0, 0, 0, 0, 0, 1, 0) for end in job.step_ends]
    assert Outcome(job).causes == {("late", "note", (1,))}


@pytest.mark.parametrize(("as_one_of", "error"), [(0, 0.001), (1024, 0.15)])
def test_transfers_leave_out_the_wait_for_whichever_rank_is_late(as_one_of, error):
    job = Job(4)
    for call in range(1001):
        job.now += 0.01 * slowed(call % 4, 3, 4)
        job.meet(np.arange(4), GRADIENT_SECONDS)
        job.step_ends.append(job.now.max())
    outcome = Outcome(job, as_one_of)
    (row,) = outcome.analysis.bandwidths()
    assert (row.ranks, row.collective, row.calls) == (4, "AllReduce", pytest.approx(1000, rel=error))
    assert row.bytes / row.seconds == pytest.approx(BYTES / GRADIENT_SECONDS, rel=0.001)
    assert outcome.late == pytest.approx(1000 * 3 * 0.02, rel=error)


def test_only_regular_neighbours_make_a_stage():
    assert stage_of([(8, [0, 16] * 4)]) == stage_of([(9, [1, 17] * 4)]) != stage_of([(16, [8] * 8)])
    assert [stage_of([(1, peers)]) for peers in ([0], [0, 1] * 4, [0, 2, 3] * 4)] == [0, 0, 0]


def test_damaged_rows_are_left_out():
    analysis = Analysis()
    analysis.take("a", b"short")
    analysis.take("b", np.random.default_rng(0).bytes(100 * ROW.itemsize))
    assert analysis.round(1.0, 1, {}) == (None, {})
