"""Among jobs that are hardly delayed, the first stays first until a rival's rate is lower by a margin."""

from __future__ import annotations

import pytest

from leveller.agent.jobs import AgentJobs
from leveller.controller.state import ControllerState
from leveller.core.lazy import Lazy
from leveller.core.levels import LowestRateFirst
from leveller.core.marking import Marking
from leveller.core.model import FiveTuple
from leveller.core.profiling import Profiler
from leveller.wire import FlowReport, JobReport, Report

CROSSING = [(0.97, 0.99), (1.0, 0.96), (1.0, 0.94), (0.96, 1.0)]


def controller(period=0.0):
    state = ControllerState(Lazy(LowestRateFirst(3), period), Profiler(interval=1000.0))
    state.join("host", 0)
    return state


def firsts(state, rates, a=None, b=None):
    """Returns which of the jobs a and b is first after each pair of rates, a second apart."""
    found = ""
    for pair in rates:
        now, jobs = state.rounds, []
        for name, rate, special in zip("ab", pair, (a, b), strict=True):
            flows = [FlowReport("tcp", "10.0.0.1", ord(name), "10.0.0.2", 9, ("link",))]
            fields = {"ideal": 1.0, "rate": rate, "flows": flows, "default_window": True} | (special or {})
            jobs.append(JobReport(name, 3, **fields))
        state.report("host", Report(now, 1, jobs), now)
        found += "".join(state.rank(now)["host"].first)
    return found


def test_the_first_job_changes_only_beyond_the_margin():
    assert firsts(controller(), CROSSING) == "aabb"


def test_jobs_that_are_often_delayed_have_no_margin():
    assert firsts(controller(), [(0.60, 0.62), (0.62, 0.61), (0.60, 0.61)]) == "aba"
    assert firsts(controller(), [(0.95, 0.5), (1.0, 0.49)], a={"weight": 2.0}) == "ab"


@pytest.mark.parametrize("job", ["a", "b"])
def test_there_is_none_if_either_job_has_a_fixed_window(job):
    assert firsts(controller(), CROSSING, **{job: {"default_window": False}}) == "abba"


@pytest.mark.parametrize(("window", "is_default"), [(None, True), (600.0, False)])
def test_an_agent_says_which_window_it_has(window, is_default):
    agent = AgentJobs({}, Marking(), 300.0, window)
    agent.flows({"a": {FiveTuple("tcp", "10.0.0.1", 1, "10.0.0.2", 9): ("link",)}})
    assert [job.default_window for job in agent.report(0, 0.0).jobs] == [is_default]


def test_a_dip_between_two_rankings_changes_nothing():
    assert firsts(controller(period=2.0), [(0.97, 0.99), (1.0, 0.94), (1.0, 0.99)]) == "aaa"


def test_the_order_returns_after_a_turn_at_the_top_and_is_explained_while_it_holds():
    state = controller()
    assert firsts(state, CROSSING[:2]) + firsts(state, [(1.0, 0.96)], b={"overdue": True}) == "aab"
    assert "stays first" not in state.explain("a")["why"]
    assert firsts(state, [(1.0, 0.96)]) == "a"
    assert "; it stays first, since the first job's rate counts as 5 % lower" in state.explain("a")["why"]
    assert "; a is ahead but stays first" in state.explain("b")["why"]
