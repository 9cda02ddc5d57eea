"""A job that has nothing in the network on any host pauses; one whose packets wait starves."""

from __future__ import annotations

import socket
import time
from dataclasses import replace

import pytest
from unit.leveller.closed_loop import Job, run, steady

from leveller.agent.jobs import AgentJobs, JobFacts
from leveller.controller.state import ControllerState
from leveller.core.levels import LowestRateFirst
from leveller.core.marking import Marking
from leveller.core.model import FiveTuple
from leveller.core.profiling import Profiler
from leveller.core.rate import Progress
from leveller.jobs.activity import Activity
from leveller.jobs.sockets import Connection, connections
from leveller.wire import FlowReport, JobReport, Levels, Report

FLOW = FiveTuple("tcp", "10.0.0.1", 1000, "10.0.0.2", 2000)
DATA, CONTROL = Connection(FLOW, 1, 0, silent=5.0), Connection(FLOW, 2, 10**9, silent=0.1)


def quiet_after(*scans: list[Connection], apart: float = 0.5) -> float:
    activity = Activity()
    for number, scan in enumerate(scans):
        activity.update(number * apart, scan)
    return activity.quiet_seconds(scans[-1])


def test_heartbeats_do_not_end_a_quiet_time() -> None:
    beating = replace(CONTROL, sent=CONTROL.sent + 500, undelivered=100)
    assert quiet_after([DATA, CONTROL], [replace(DATA, sent=10**6), beating]) == 5.0


def test_undelivered_data_ends_it_on_an_old_connection_or_a_new_one() -> None:
    used = replace(DATA, received=10**6)
    assert quiet_after([DATA], [used], [replace(used, undelivered=1)]) == 0
    assert quiet_after([DATA], [used], [used, Connection(FLOW, 3, 0, undelivered=10**5, silent=9.0)]) == 0


def test_a_short_message_on_a_new_connection_ends_it_for_one_scan():
    used, new = replace(DATA, received=10**6), Connection(FLOW, 3, 0, undelivered=100)
    assert quiet_after([DATA], [used], [used, new]) == 0
    assert quiet_after([DATA], [used], [used, new], [used, new]) == 5.0


@pytest.mark.parametrize(("in_flight", "silent", "is_stalled"), [(3, 0.9, True), (3, 0.01, False), (0, 0.9, False)])
def test_a_job_is_stalled_while_packets_of_its_data_go_unanswered(in_flight, silent, is_stalled):
    scan = [
        replace(DATA, undelivered=10**5, in_flight=in_flight, silent=silent),
        replace(CONTROL, in_flight=1, silent=9),
    ]
    activity = Activity()
    activity.update(0.0, scan)
    assert activity.is_stalled(scan) == is_stalled


def test_a_stall_on_any_host_keeps_a_job_from_being_first_only_in_the_step_in_which_it_was_raised():
    state, said = ControllerState(LowestRateFirst(3), Profiler(interval=1000.0)), []
    state.join("one", 0)
    state.join("other", 0)
    one, other, rival = ([FlowReport(*FLOW._replace(source_port=port), ("link",))] for port in range(3))
    rounds = [(3, 0.4, True), (3, 0.4, False), (3, 0.4, True), (4, 0.4, True), (4, 0.6, True), (4, 0.4, True)]
    for now, (completed, rate, is_stalled) in enumerate(rounds):
        jobs = [JobReport("a", completed, ideal=1.0, rate=rate, flows=one)]
        state.report("one", Report(now, 1, [*jobs, JobReport("b", 3, ideal=1.0, rate=0.5, flows=rival)]), now)
        state.report("other", Report(now, 1, [JobReport("a", flows=other, stalled=is_stalled)]), now)
        said.append(state.rank(now)["one"].first)
    assert said == [[], ["a"], [], ["a"], ["b"], []]


def test_a_job_whose_data_takes_another_way_is_never_quiet() -> None:
    """Over RDMA, a job's sockets carry data only while it starts."""
    assert quiet_after([CONTROL], [CONTROL]) == 0
    started = replace(DATA, sent=10**6)
    assert quiet_after([DATA], [started], [started], apart=601) == 0


def test_the_kernel_tells_what_is_undelivered_and_for_how_long_the_peer_is_silent() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        flow = FiveTuple("tcp", *client.getsockname(), *client.getpeername())
        time.sleep(0.1)
        idle = next(each for each in connections() if each.flow == flow)
        assert idle.undelivered == 0 and idle.silent > 0
        client.setblocking(False)
        taken = client.send(bytes(64 << 20))
        assert 0 < next(each for each in connections() if each.flow == flow).undelivered <= taken


@pytest.mark.parametrize(("other", "quiet"), [(1.3, ["a"]), (1.2, []), (0.0, [])])
def test_all_hosts_must_have_been_quiet_for_longer_than_a_step(other: float, quiet: list[str]) -> None:
    state = ControllerState(LowestRateFirst(3))
    for host, seconds, flow in (("h1", 9.0, FLOW), ("h2", other, FLOW.reverse)):
        state.join(host, 0)
        state.report(host, Report(1, 1, [JobReport("a", ideal=1.0, flows=[FlowReport(*flow)], quiet=seconds)]), 0)
    assert [levels.quiet for levels in state.rank(0).values()] == [quiet, quiet]


def agent_in_a_pause() -> AgentJobs:
    agent = AgentJobs({"a": JobFacts(ideal=1.0)}, Marking(), 300.0)
    agent.flows({"a": {FLOW: ()}})
    for step in range(11):
        agent.iteration("a", step + 1, float(step))
    agent.quiet = {"a": 2.0}
    tell_quiet(agent, 12.0)
    return agent


def tell_quiet(agent: AgentJobs, now: float) -> None:
    assert agent.levels(Levels(agent.report(0, now).number, 2, [0], first=[], quiet=["a"]), now)


def test_a_late_word_of_the_controller_does_not_excuse_the_next_step() -> None:
    agent = agent_in_a_pause()
    agent.iteration("a", 12, 20.0)
    assert agent.report(0, 20.0).jobs[0].rate == pytest.approx(1.0)
    tell_quiet(agent, 20.1)
    assert agent.report(0, 40.0).jobs[0].rate < 0.5


def test_a_quiet_time_ends_with_the_controller() -> None:
    agent = agent_in_a_pause()
    agent.alone(13.0)
    assert agent.report(0, 40.0).jobs[0].rate < 0.5


def test_a_quiet_job_is_still_overdue() -> None:
    """Its barrier may starve on a connection that carries little else."""
    progress = Progress(1.0)
    for step in range(1, 11):
        progress.record(1, float(step))
    progress.set_quiet(12.0, 2.0)
    assert progress.is_overdue(12.0)


def test_checkpoints_that_hide_among_contended_steps_are_no_loss() -> None:
    def error(*, over_tcp: bool) -> float:
        saving = Job(lambda step, _: (0.4 + 4.0 * (step % 12 == 11), 0.6), over_tcp=over_tcp)
        run([saving, *(Job(steady(0.5, 1.2, seed)) for seed in range(3))], 300)
        return abs(saving.mean_shown(100, 300) / saving.rate(100, 300) - 1)

    assert error(over_tcp=True) < 0.1 < error(over_tcp=False)
