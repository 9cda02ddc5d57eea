"""One job cannot harm another, and a user speaks only for their own jobs."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from leveller.agent.agent import Agent, AgentOptions
from leveller.agent.config import Config, JobEntry
from leveller.agent.jobs import AgentJobs, fair_limit
from leveller.controller.state import ControllerState
from leveller.core.levels import LowestRateFirst
from leveller.core.marking import Marking
from leveller.core.model import FiveTuple
from leveller.core.owners import LONGEST_NAME, Claim, JobNames
from leveller.core.profiling import Profiler
from leveller.enforce import Refusing
from leveller.jobs.processes import user_name
from leveller.wire import LONGEST, JobReport, Report, decode, encode
from theseus_py import progress

JOB = f"isolation [{os.getpid()}] ü"
NOBODY = 65534


@pytest.mark.parametrize("window", [None, 10.0])
def test_absurd_steps_leave_the_report_valid(window: float | None) -> None:
    jobs = AgentJobs({}, Marking(), 300.0, window)
    jobs.flows({"careless": {}, "good": {}})
    for second, step in enumerate([1, 2, 2**63, 2**63 + 1, 2**64 - 1]):
        jobs.iteration("careless", step, float(second))
        jobs.iteration("good", second, float(second))
    report = decode(encode(jobs.report(0, 5.0)))
    assert isinstance(report, Report) and [job.completed for job in report.jobs] == [2, 4]


def test_a_job_with_too_many_flows_loses_only_its_own() -> None:
    path = ("x" * 128,) * 64
    many = {FiveTuple("tcp", "10.0.0.1", port, "10.0.0.2", 80): path for port in range(4000)}
    jobs = AgentJobs({}, Marking(), 300.0)
    jobs.flows({"greedy": many, "modest": {FiveTuple("tcp", "10.0.0.1", 1, "10.0.0.3", 80): path}})
    report = jobs.report(0, 1.0)
    assert len(encode(report)) <= LONGEST and len(report.jobs[0].flows) > 1000 and len(report.jobs[1].flows) == 1


def test_only_the_largest_demands_are_truncated() -> None:
    assert [fair_limit([1, 100, 4], room) for room in (3, 9, 20, 200)] == [1, 4, 15, 100]


def test_names_never_collide() -> None:
    names, long = JobNames({"kept": "bo"}), "n" * LONGEST_NAME
    claims = [("x", "al"), ("x@bo", "al"), ("x", "bo"), ("kept", "al"), ("kept", "bo"), (long, "al"), (long, "bo")]
    given = [names.name_of(Claim(*each)) for each in claims]
    assert given == ["x", "x@bo", "x@bo.2", "kept@al", "kept", long, long[:-3] + "@bo"]
    names.keep([Claim("x", "bo")])
    assert (names.name_of(Claim("x", "bo")), names.name_of(Claim("x", "cy"))) == ("x@bo.2", "x")


def test_another_user_on_another_host_does_not_speak_for_a_job() -> None:
    state = ControllerState(LowestRateFirst(6), Profiler())
    for host, user, completed in (("a", "al", 5), ("b", "bo", 1000)):
        state.join(host, 0.0)
        state.report(host, Report(1, 0, [JobReport("x", completed, 10.0, user=user)]), 0.0)
    assert {host: levels.profiling for host, levels in state.rank(0.0).items()} == {"a": ["x"], "b": ["x"]}
    state.report("a", Report(2, 0, [JobReport("x", 5, 10.0, 1.0, user="al")]), 0.0)
    state.rank(0.0)
    assert (state.explain("x")["rate"], state.explain("x@bo")["rate"]) == (0.5, None)


def agent_with(*entries: JobEntry) -> Agent:
    config = Config({each.name: each for each in entries})
    return Agent(AgentOptions("h", ("127.0.0.1", 1)), b"", config, None, Refusing("a test"))


def reported(agent: Agent) -> dict[str, JobReport]:
    agent.look()
    agent.read(1.0)
    agent.look()
    report = decode(encode(agent.jobs.report(0, 1.0)))
    assert isinstance(report, Report)
    return {job.id: job for job in report.jobs if job.id.startswith(JOB)}


def started(script: str = "exec cat", name: str = JOB, **options: object) -> subprocess.Popen[bytes]:
    """A job that ends when its input does."""
    settings = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, **options}
    job = subprocess.Popen(["sh", "-c", script], env={**os.environ, "LEVELLER_JOB": name}, **settings)  # type: ignore[call-overload]
    # During an exec, the process shows an empty environment.
    folder = Path("/proc", str(job.pid))
    while script == "exec cat" and not ((folder / "comm").read_text() == "cat\n" and (folder / "environ").read_bytes()):
        os.sched_yield()
    return job


@pytest.mark.skipif(os.geteuid() != 0, reason="switches to another user: run as root")
def test_another_user_on_the_host_does_not_speak_for_a_job() -> None:
    agent = agent_with()
    with started() as first, started(user=NOBODY, cwd="/") as second:
        agent.look()
        for step in range(10):
            agent._step(first.pid, step // 3, float(step))
            agent._step(second.pid, step * 10, float(step))
        counts = {name: job.completed for name, job in reported(agent).items()}
    assert counts == {JOB: 2, f"{JOB}@{user_name(NOBODY)}": 80}


def test_the_jobs_file_reserves_a_name() -> None:
    with started():
        assert list(reported(agent_with(JobEntry(JOB, user="somebody-else")))) == [f"{JOB}@{user_name(os.getuid())}"]


def test_output_is_followed_through_a_pipeline(tmp_path: Path) -> None:
    agent, pipe = agent_with(), subprocess.PIPE
    with (
        started(stdout=pipe) as job,
        subprocess.Popen(["cat"], stdin=job.stdout, stdout=pipe) as between,
        subprocess.Popen(["tee", tmp_path / "log", tmp_path / "copy"], stdin=between.stdout, stdout=pipe) as tee,
    ):
        assert job.stdin is not None and tee.stdout is not None

        def write(*steps: int) -> None:
            # tee writes its files after its output, so they hold these lines once a further one has come through.
            for text in ("".join(f"iter {step}: loss 1.0\n" for step in steps) + "-\n", "-\n"):
                os.write(job.stdin.fileno(), text.encode())
                while tee.stdout.readline() != b"-\n":
                    pass

        try:
            write()
            assert "no iteration yet" in reported(agent)[JOB].problem
            write(1, 2, 3)
            assert (reported(agent)[JOB].completed, reported(agent)[JOB].problem) == (2, "")
        finally:
            job.stdin.close()
            agent.close()


def test_standard_error_is_a_log_too(tmp_path: Path) -> None:
    agent = agent_with()
    with (tmp_path / "out").open("w") as out, (tmp_path / "err").open("w") as err, started(stdout=out, stderr=err):
        reported(agent)
        print("iter 1: loss 1.0\niter 4: loss 1.0", file=err, flush=True)
        assert reported(agent)[JOB].completed == 3
    agent.close()


def test_the_operator_learns_why_a_job_has_no_rate(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    agent = agent_with(JobEntry(f"{JOB} named", log=str(tmp_path / "missing")))
    with started(), started(name=f"{JOB} named"), started(name=f"{JOB}\tx"):
        jobs = reported(agent)
    assert "no log was found" in jobs[JOB].problem and "does not exist" in jobs[f"{JOB} named"].problem
    assert len(jobs) == 2 and caplog.text.count(f"LEVELLER_JOB='{JOB}\\tx' are left out") == 1
    state = ControllerState(LowestRateFirst(6))
    state.join("h", 0.0)
    state.report("h", Report(1, 0, list(jobs.values())), 0.0)
    state.rank(0.0)
    assert state.explain(JOB)["problem"] == jobs[JOB].problem


def test_a_count_that_cannot_be_meant_gets_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    counts: list[int] = []
    monkeypatch.setattr(progress.steps, "add", counts.append)
    with pytest.warns(RuntimeWarning, match="counts as one"):
        progress.step(1_900_000_000 * 10**9)
    assert counts == [1]
