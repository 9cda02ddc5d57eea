"""At their defaults, agent and controller learn true rates and level them, whatever the jobs do meanwhile."""

from __future__ import annotations

import pytest
from unit.leveller.closed_loop import Job, run, steady


def heavy() -> Job:
    return Job(steady(0.3, 0.9))


def disturbed(step, _):
    return 2.0 if step < 12 else 0.8, 0.6


def saving(step, _):
    return 0.8 + 8.0 * (step % 25 == 24), 0.6


def smaller_batch(_, now):
    return 1.6 if now < 60 else 0.5, 0.6


def larger_batch(_, now):
    return 0.5 if now < 60 else 1.6, 0.6


def healed(_, now):
    return 0.8, 1.5 if now < 60 else 0.6


@pytest.mark.parametrize("work", [steady(0.8, 0.6), disturbed, saving, smaller_batch, larger_batch, healed])
def test_the_shown_rates_are_true_and_the_worst_job_loses_nothing(work) -> None:
    levelled, plain = (run([heavy(), heavy(), Job(work, start=20)], 300, levelled=each) for each in (True, False))
    for job in levelled:
        assert job.mean_shown(140, 300) == pytest.approx(job.rate(140, 300), rel=0.1)
    assert min(job.rate(140, 300) for job in levelled) > 0.97 * min(job.rate(140, 300) for job in plain)


def test_the_worst_job_gains_within_30_steps_of_an_arrival() -> None:
    def jobs() -> list[Job]:
        return [Job(steady(0.1, 1.5)), Job(steady(0.9, 0.3)), Job(steady(0.2, 1.0), start=100)]

    levelled, plain = run(jobs(), 260), run(jobs(), 260, levelled=False)
    begin = levelled[2].ends[30][0]
    assert min(job.rate(begin, 260) for job in levelled) > 1.05 * min(job.rate(begin, 260) for job in plain)


@pytest.mark.parametrize("start", [5.0, 5.4, 5.8, 6.2])
def test_jobs_that_can_take_turns_on_the_link_keep_doing_so(start) -> None:
    """At best the faster job waits a little in each step, for a rate of 1.50 / 1.54."""
    jobs = run([Job(steady(0.64, 0.86, noise=0.01)), Job(steady(1.04, 0.5, seed=1, noise=0.01), start=start)], 400)
    assert min(job.rate(60, 400) for job in jobs) > 0.97 * 1.50 / 1.54


def test_a_job_without_a_rate_is_shown_so_and_does_not_starve() -> None:
    """The others would fill the link."""
    jobs = run([*(Job(steady(0.01, 1.0)) for _ in range(3)), Job(steady(0.01, 1.0), reports=False)], 200)
    assert {rate for _, rate in jobs[3].shown} == {None}
    assert min(job.rate(50, 200) for job in jobs) > 0.2


def test_a_job_gets_on_after_an_evaluation_during_which_others_have_filled_the_link() -> None:
    evaluating = Job(lambda step, _: (0.7 + 30 * (step == 20), 0.3))
    run([evaluating, *(Job(steady(0.1, 0.9), start=25) for _ in range(3))], 200)
    assert evaluating.rate(60, 200) > 0.3
    assert evaluating.mean_shown(120, 200) == pytest.approx(evaluating.rate(120, 200), rel=0.1)
