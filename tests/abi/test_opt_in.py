"""Our kernels cost nothing until something asks for them, and a job on the real NCCL survives a silent rank."""

import signal
import sys

import pytest
from abi.test_auto import (
    LARGE,
    LATE_PLAN,
    ON_NCCL,
    SMALL,
    THESEUS,
    fail_the_check,
    on_nccl,
    publish_healing,
    publish_ring,
    start_kernels,
    until,
    with_two_nics,
)
from abi.test_auto import checked as checked
from abi.test_auto import machine as machine
from abi.test_auto import passed as passed
from abi.test_auto import pytestmark as marks
from process.agents import eventually
from process.processes import one_host
from process.test_context import Log

pytestmark = [*marks, pytest.mark.usefixtures("passed")]  # it compiles the kernels


@pytest.fixture
def log(tmp_path):
    return Log(tmp_path)


def said(ranks):
    return "".join(line for each in ranks.all for line in each.errors)


def test_a_plain_job_runs_no_check(machine):
    assert machine.run(*THESEUS, "run", "true").stderr == "" and not machine.verdicts()


def test_a_pass_alone_starts_no_kernels(checked):
    assert checked.job(launcher=[*THESEUS, "run", "--"], settings={"THESEUS_AGENT": "off"})["on_nccl"] == 11
    assert checked.said_only(ON_NCCL, "--tune") and checked.touched() == {"context"}


def test_they_do_not_stand_in_unasked_for_an_nccl_that_fails(checked):
    report = checked.job("first_error", {"FAKE_NCCL_FAIL": "ncclCommInitRank"})
    assert report["code"] != 0 and "ncclCommInitRank" in report["message"] and checked.touched() == {"context"}


def test_tuning_needs_the_programs_calls(machine):
    done = machine.run(*THESEUS, "run", "--tune", "--watch", "true")
    assert done.returncode == 2 and "--tune" in done.stderr


@pytest.mark.parametrize("place", [one_host, with_two_nics])
def test_a_published_schedule_starts_them_at_its_first_call(machine, log, place):
    publish_healing(log)
    publish_ring(log, SMALL)
    with machine.start("repeating", {"THESEUS_JOB_LOG": str(log.path)}, place) as ranks:
        assert on_nccl(ranks, LARGE, 200) == 200 and machine.touched() == {"context"}
        log.append(kind="update", name="healing", elements=[(0, 0)])
        until(lambda: on_nccl(ranks, SMALL) == 0)
        assert on_nccl(ranks, LARGE) == 10
        assert said(ranks).count("because the schedule 'mine' is published") == 1


@pytest.mark.parametrize("words", ["`theseus check` failed", "rank 1 reports"])
def test_kernels_that_cannot_start_leave_the_job_on_nccl(checked, log, words):
    with checked.start("repeating", {"THESEUS_JOB_LOG": str(log.path)}) as ranks:
        on_nccl(ranks, SMALL)
        fail_the_check(checked) if "check" in words else (checked.state / "full1").touch()
        publish_ring(log, SMALL)
        until(lambda: on_nccl(ranks, SMALL) and "GPU calls stay on NCCL" in said(ranks))
        assert words in said(ranks) and on_nccl(ranks, SMALL, 100) == 100


@pytest.mark.slow
def test_a_start_gives_way_to_a_rank_that_calls_only_after_the_others_call(machine, log):
    publish_ring(log, SMALL)
    with machine.start("checking", {"THESEUS_JOB_LOG": str(log.path)}) as ranks:
        ranks.tell(count=LARGE, times=1)  # NCCL's first call waits for all ranks
        ranks.wait_for("done")

        def call_in_turn():
            for rank in ranks.all:
                rank.tell(count=SMALL, times=1, waits=rank is ranks.all[-1])
                assert rank.wait_for("done")["error"] == 0
            return "the ranks will try again" in said(ranks)

        until(call_in_turn)
        until(lambda: [ranks.tell(count=SMALL, times=10), *ranks.wait_for("done")][1]["on_nccl"] == 0)


def test_a_loaded_plan_starts_them(machine):
    done = machine.run(sys.executable, "-c", LATE_PLAN.replace("init_all(2)", "init_all(2, [0, 1])"))
    assert done.returncode == 0 and "because the program has loaded a plan" in done.stderr, done.stderr


def test_a_silent_rank_only_pauses_adaptation(machine, log):
    settings = {"THESEUS_JOB_LOG": str(log.path), "THESEUS_HEARTBEAT_TIMEOUT": "1"}
    with machine.start("repeating", settings, with_two_nics) as ranks:
        on_nccl(ranks, SMALL)
        ranks[1].signal(signal.SIGSTOP)
        eventually(lambda: "calls on NCCL go on: rank 1 " in said(ranks), "the warning")
        ranks[1].signal(signal.SIGCONT)
        until(lambda: on_nccl(ranks, SMALL) and "adaptation resumes" in said(ranks))
        start_kernels(ranks, log)
