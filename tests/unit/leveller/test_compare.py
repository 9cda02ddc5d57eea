"""`leveller compare` reports the gain that there is, and none where there is none."""

from __future__ import annotations

import asyncio
import math

import pytest
from unit.leveller.closed_loop import Cluster, Job, run, steady

from leveller.cli.compare import Trial
from leveller.cli.console import Failure
from leveller.core.gain import Comparison, Round, compare


def compared(jobs: list[Job], window=None, fails_at=-1.0) -> Comparison:
    cluster = Cluster(jobs, window=window)
    cluster.run(60)

    async def ask(subject):
        if fails_at < cluster.now < fails_at + 10:
            raise Failure("no answer")
        if subject != "status":
            cluster.state.suspend(cluster.now, is_suspended=subject == "suspend")
        return cluster.state.status(cluster.now)

    async def sleep(seconds):
        cluster.run(seconds)

    return asyncio.run(Trial(ask, sleep, seed=1).run(5, None))


@pytest.mark.parametrize("window", [None, math.inf])
def test_it_finds_the_gain_of_separate_runs(window) -> None:
    def jobs() -> list[Job]:
        return [Job(steady(0.1, 1.5)), Job(steady(0.9, 0.3)), Job(steady(0.2, 1.0))]

    levelled, plain = (min(job.rate(60, 400) for job in run(jobs(), 400, levelled=each)) for each in (True, False))
    found = compared(jobs(), window)
    assert found.worst.ratio == pytest.approx(levelled / plain, abs=0.05) and found.worst.ratio > 1.02
    assert found.jobs["1"].verdict == "loss", "the job that was ahead pays"


def test_it_finds_none_for_jobs_that_hardly_communicate() -> None:
    assert compared([Job(steady(1.12, 0.001, noise=0)), Job(steady(0.7, 0.001, noise=0))]).worst.verdict == "none"


def test_a_job_in_a_long_pause_does_not_hide_the_gain() -> None:
    pausing = Job(lambda step, _: (1e6 if step == 15 else 0.5, 0.1))
    found = compared([Job(steady(0.1, 1.5)), Job(steady(0.9, 0.3)), Job(steady(0.2, 1.0)), pausing])
    assert sorted(found.jobs) == ["0", "1", "2"] and found.worst.ratio > 1.02


def test_a_failed_query_costs_one_round() -> None:
    assert compared([Job(steady(1.0, 0.5)), Job(steady(0.7, 0.5))], fails_at=200).worst.rounds == 4


def test_a_job_alone_is_refused() -> None:
    with pytest.raises(Failure, match="shares a link with another"):
        compared([Job(steady(1.0, 0.5))])


def test_the_levels_return_without_the_command() -> None:
    cluster = Cluster([Job(steady(0.5, 0.5)), Job(steady(0.5, 0.5))])
    cluster.state.suspend(0.0, is_suspended=True)
    told = []
    for _ in range(2):
        cluster.run(8)
        told.append({key: cluster.state.status(0.0)[key] for key in ("suspended", "levels")})
    assert told == [{"suspended": True, "levels": 1}, {"suspended": False, "levels": 6}]


def test_the_interval_is_students_and_a_job_may_leave() -> None:
    rounds = [Round({"a": rate, "b": 9.0}, {"a": 1.0, "b": 9.0}) for rate in (1.0, 2.0, 4.0)]
    found = compare([*rounds, Round({"a": 5.0}, {"a": 1.0, "b": 9.0})])
    assert (found.worst.rounds, sorted(found.jobs)) == (3, ["a", "b"])
    assert (found.worst.ratio, found.worst.high) == pytest.approx((2, 2 * 2 ** (4.303 / 3**0.5)), rel=0.01)
