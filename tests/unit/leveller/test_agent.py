"""An agent finds what its jobs do, whatever happens to their logs and processes."""

from __future__ import annotations

import asyncio
import os
import struct
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from leveller.agent.agent import Agent, AgentOptions
from leveller.agent.config import Config
from leveller.core.model import FiveTuple
from leveller.enforce import Refusing
from leveller.jobs import theseus
from leveller.jobs.sockets import Connection
from leveller.wire import Levels
from theseus_common.frames import frame

JOB = f"test-agent-{os.getpid()}"


@pytest.fixture
def agent() -> Iterator[Agent]:
    made = Agent(AgentOptions("h", ("127.0.0.1", 1)), b"", Config(), None, Refusing("a test"))
    yield made
    made.close()


def completed(agent: Agent) -> int:
    """Iterations of the job, as the controller is told."""
    agent.look()
    agent.read(1.0)
    return next((job.completed for job in agent.jobs.report(0, 1.0).jobs if job.id == JOB), -1)


def log(file: Path, *steps: int) -> None:
    with file.open("a") as at:
        at.writelines(f"iter {step}: loss 1.0, time 1.00ms, mfu 1.00%\n" for step in steps)


def started(output: Path) -> subprocess.Popen[bytes]:
    with output.open("a") as file:
        return subprocess.Popen(["sleep", "60"], stdout=file, env={**os.environ, "LEVELLER_JOB": JOB})


def test_a_job_goes_on_writing_to_the_log_that_was_moved_away(agent: Agent, tmp_path: Path) -> None:
    """As where logs are rotated behind the back of whoever writes them; then its next process has another one."""
    file, moved, later = tmp_path / "log", tmp_path / "log.1", tmp_path / "later"
    with started(file) as first:
        assert completed(agent) == 0
        log(file, 1, 2)
        assert completed(agent) == 1
        file.rename(moved)
        file.touch()
        log(moved, 3)
        assert completed(agent) == 2
        with started(later) as second:
            first.kill()
            first.wait()
            assert completed(agent) == 2
            log(later, 4, 5)
            assert completed(agent) == 4
            second.kill()
    assert completed(agent) == -1


def test_a_job_that_withdraws_its_steps_is_counted_by_its_log(agent: Agent, tmp_path: Path) -> None:
    """As after the warm-up of a CUDA graph that holds the optimizer."""
    with started(tmp_path / "log") as process:
        agent.look()
        for step in (1, 2, 3, 0):
            agent._step(process.pid, step, 0.0)
        assert completed(agent) == 0
        log(tmp_path / "log", 4, 5, 6)
        assert completed(agent) == 2
        process.kill()


def test_a_job_that_starts_anew_says_its_steps_from_the_first_on(agent: Agent, tmp_path: Path) -> None:
    """They count, though its last run had come further."""
    with started(tmp_path / "log") as process:
        agent.look()
        for step in (1, 500):
            agent._step(process.pid, step, step * 1.0)
        assert completed(agent) == 499
        for step in (1, 2, 3):
            agent._step(process.pid, step, 500.0 + step)
        assert completed(agent) == 501
        process.kill()


DATA, BARRIER = (Connection(FiveTuple("tcp", "10.0.0.1", n, "10.0.0.2", 9), n, 0, silent=5.0) for n in (1, 2))
USED = replace(DATA, sent=10**6)


@pytest.fixture
def scan(agent, tmp_path, monkeypatch):
    """Lets the agent find the given connections in a job, and returns whether it would mark them anew."""

    def look(*found):
        monkeypatch.setattr("leveller.agent.agent.connections", lambda: found)
        monkeypatch.setattr("leveller.agent.agent.connections_of", lambda *_: found)
        return agent.look()

    with started(tmp_path / "log") as process:
        yield look
        process.kill()


@pytest.mark.parametrize(("level", "count", "own", "highest"), [(1, 6, 8, 40), (0, 1, 0, 0)])
def test_short_messages_beside_a_jobs_data_get_the_highest_mark(agent, scan, level, count, own, highest):
    def marks():
        effective = agent._enforce()
        return [effective[each.flow].requested for each in (DATA, BARRIER)]

    scan(DATA, BARRIER)
    report = agent.jobs.report(0, 0)
    assert agent.jobs.levels(Levels(report.number, count, [level for job in report.jobs for _ in job.flows]), 0)
    assert marks() == [own, own]
    assert scan(USED, replace(BARRIER, sent=85))
    assert marks() == [own, highest]
    assert not scan(USED, replace(BARRIER, sent=170))
    assert scan(USED, replace(BARRIER, sent=10**6))
    assert marks() == [own, own]


def test_a_job_is_not_quiet_while_a_short_message_of_its_calls_waits(agent, scan, monkeypatch):
    scan(DATA, BARRIER)
    scan(USED, replace(BARRIER, undelivered=85))
    assert agent.jobs.quiet[JOB] == 5.0
    monkeypatch.setattr(agent._said, "marked_flows_of", lambda _: {BARRIER.flow})
    scan(USED, replace(BARRIER, undelivered=85))
    assert agent.jobs.quiet[JOB] == 0
    scan(USED, replace(BARRIER, sent=85, silent=0.2))
    assert agent.jobs.quiet[JOB] == 0.2


def test_a_stall_is_reported(agent, scan):
    scan(DATA)
    for in_flight in (0, 3, 0):
        scan(replace(USED, undelivered=4000, in_flight=in_flight))
        assert [job.stalled for job in agent.jobs.report(0, 0).jobs if job.id == JOB] == [in_flight > 0]


def test_the_connections_of_a_processs_calls_are_those_that_it_lists(monkeypatch):
    monkeypatch.setattr(theseus, "NAME", f"\0leveller-{JOB}")
    one, other = (bytes(10) + b"\xff\xff" + bytes([10, 0, 0, host]) for host in (1, 2))

    async def listed():
        stepped = asyncio.Event()
        jobs = theseus.TheseusJobs(lambda *_: stepped.set())
        await jobs.listen()
        _, writer = await asyncio.open_unix_connection(theseus.NAME)
        writer.write(frame(theseus.HELLO, struct.pack("<III", theseus.VERSION, 0, 1) + b"a"))
        writer.write(frame(theseus.CONNECTIONS, struct.pack("<I16s16sHH", 1, one, other, 1000, 2000)))
        writer.write(frame(theseus.STEP, bytes(16)))
        await asyncio.wait_for(stepped.wait(), 60)
        found = [jobs.marked_flows_of({pid}) for pid in (os.getpid(), os.getppid())]
        writer.close()
        jobs.close()
        return found

    assert asyncio.run(listed()) == [{FiveTuple("tcp", "10.0.0.1", 1000, "10.0.0.2", 2000)}, set()]
