"""A training that says its steps is heard, and never waits for whoever hears it."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import struct
import time
from collections.abc import Awaitable, Callable

import pytest

from leveller.core.model import FiveTuple
from leveller.core.owners import Claim
from leveller.jobs import theseus
from leveller.jobs.processes import user_name
from leveller.jobs.theseus import BadFrame, TheseusJobs, parse_connections, parse_hello
from theseus_common import step_reports
from theseus_common.steps import steps
from theseus_py import progress


@pytest.fixture
def name(monkeypatch: pytest.MonkeyPatch) -> str:
    """A socket of this test's own, and no step said so far."""
    made = f"\0theseus-leveller-test-{os.getpid()}-{time.monotonic_ns()}"
    monkeypatch.setattr(theseus, "NAME", made)
    monkeypatch.setattr(step_reports, "_NAME", made)
    monkeypatch.setattr(steps, "reporter", step_reports.StepReporter())
    monkeypatch.setattr(steps, "_explicit", 0)
    monkeypatch.setenv("LEVELLER_JOB", "llama")
    return made


def listening(body: Callable[[TheseusJobs, list[tuple[int, int, float]]], Awaitable[None]]) -> None:
    async def main() -> None:
        said: list[tuple[int, int, float]] = []
        jobs = TheseusJobs(lambda *each: said.append(each))
        await jobs.listen()
        try:
            await body(jobs, said)
        finally:
            jobs.close()

    asyncio.run(asyncio.wait_for(main(), 20))


async def until(true: Callable[[], object]) -> None:
    while not true():
        await asyncio.sleep(0.005)


@pytest.mark.usefixtures("name")
def test_steps_are_received() -> None:
    """With job, count, time and process; several at once are one."""

    async def body(jobs: TheseusJobs, said: list[tuple[int, int, float]]) -> None:
        progress.step()
        progress.step(3)
        await until(lambda: len(said) == 2)
        assert [each[:2] for each in said] == [(os.getpid(), 1), (os.getpid(), 4)]
        assert said[0][2] == pytest.approx(time.monotonic(), abs=10)
        assert jobs.processes == {os.getpid(): Claim("llama", user_name(os.geteuid()))}

    listening(body)


@pytest.mark.usefixtures("name")
def test_a_count_that_falls_is_withdrawn_first() -> None:
    async def body(_: TheseusJobs, said: list[tuple[int, int, float]]) -> None:
        for count in (0, 4, 4, 1, 0, 0, 9):
            steps.reporter.report(count)
        await until(lambda: said and said[-1][1] == 9)
        assert [step for _, step, _ in said] == [4, 0, 1, 0, 9]

    listening(body)


@pytest.mark.parametrize(
    "given, expected",
    [
        ({"LEVELLER_JOB": "a", "THESEUS_JOB_ID": "b", "MASTER_ADDR": "n1"}, "a"),
        ({"THESEUS_JOB_ID": "b", "MASTER_ADDR": "n1"}, "b"),
        ({"THESEUS_JOB_ID": "job-auto-0123abcd", "MASTER_ADDR": "n1", "MASTER_PORT": "29500"}, "n1:29500"),
        ({"THESEUS_JOB_ID": "job-auto-0123abcd"}, "job-auto-0123abcd"),
        ({"THESEUS_JOB_ID": "job-auto-0123abcd", "MASTER_ADDR": "127.0.0.1"}, "job-auto-0123abcd"),
        ({"MASTER_ADDR": "n1", "MASTER_PORT": "1"}, "n1:1"),
        ({}, ""),
    ],
)
def test_the_launcher_names_a_job_that_the_user_has_not(given, expected) -> None:
    assert step_reports._job(given) == expected


def test_an_agent_that_ends_raises_no_sigpipe(name: str) -> None:
    """A program may have restored the signal's default, which kills."""
    signals = []
    before = signal.signal(signal.SIGPIPE, lambda *each: signals.append(each))
    try:
        with socket.socket(socket.AF_UNIX) as agent:
            agent.bind(name)
            agent.listen()
            progress.step()
            agent.accept()[0].close()
        progress.step()
    finally:
        signal.signal(signal.SIGPIPE, before)
    assert steps.reporter._connection is None and not signals


@pytest.mark.usefixtures("name")
def test_steps_before_an_agent_came_are_counted() -> None:
    """Nobody hears the first two; the third says three."""
    progress.step(2)

    async def body(_: TheseusJobs, said: list[tuple[int, int, float]]) -> None:
        steps.reporter._try_at = 0.0
        progress.step()
        await until(lambda: said)
        assert said[0][:2] == (os.getpid(), 3)

    listening(body)


@pytest.mark.usefixtures("name")
def test_a_dead_agent_does_not_disturb_the_job() -> None:
    """And one that comes after it hears all steps."""
    listening(lambda *_: asyncio.sleep(0))
    for _ in range(3):
        progress.step()

    async def body(_: TheseusJobs, said: list[tuple[int, int, float]]) -> None:
        steps.reporter._try_at = 0.0
        progress.step()
        await until(lambda: said)
        assert said[-1][:2] == (os.getpid(), 4)

    listening(body)


@pytest.mark.parametrize(
    "junk",
    [
        b"",
        b"GET / HTTP/1.1",
        struct.pack("<II", 1 << 20, 1),
        struct.pack("<II", 4, 1) + b"\xff" * 4,
        struct.pack("<II", 16, 4) + bytes(16),
    ],
)
def test_malformed_clients_are_dropped(name: str, junk: bytes) -> None:
    """Others are heard all the same."""

    async def body(_: TheseusJobs, said: list[tuple[int, int, float]]) -> None:
        outsider = socket.socket(socket.AF_UNIX)
        outsider.connect(name)
        outsider.sendall(junk)
        outsider.shutdown(socket.SHUT_WR)
        progress.step()
        await until(lambda: said)
        assert len(said) == 1
        outsider.close()

    listening(body)


@pytest.mark.parametrize(
    "payload", [b"", bytes(12), struct.pack("<III", 1, 1, 900) + b"a", struct.pack("<III", 1, 1, 3) + b"a\nb"]
)
def test_a_greeting_has_a_version_and_a_name(payload: bytes) -> None:
    """Else it is none."""
    with pytest.raises(BadFrame):
        parse_hello(payload)


IPV4 = FiveTuple("tcp", "10.0.0.1", 40000, "10.0.0.2", 50000)
IPV6 = FiveTuple("tcp", "fd00::1", 40001, "fd00::2", 50000)
FOREIGN = FiveTuple("tcp", "10.0.0.1", 40002, "10.0.0.3", 50000)


def said_connections(*flows: FiveTuple) -> bytes:
    """The frame in which a process on Theseus says what it marks."""

    def packed(address: str) -> bytes:
        return socket.inet_pton(socket.AF_INET6, address if ":" in address else f"::ffff:{address}")

    payload = struct.pack("<I", len(flows))
    for flow in flows:
        ports = struct.pack("<HH", flow.source_port, flow.destination_port)
        payload += packed(flow.source) + packed(flow.destination) + ports
    return struct.pack("<II", len(payload), theseus.CONNECTIONS) + payload


def test_processes_mark_their_own_connections(name: str) -> None:
    """They are told the highest level of these, when it changes; what else is to be marked is left to the caller."""

    async def body(jobs: TheseusJobs, _: list[tuple[int, int, float]]) -> None:
        progress.step()  # says steps alone, and is told nothing
        process = socket.socket(socket.AF_UNIX)
        process.connect(name)
        process.sendall(step_reports._hello("llama") + said_connections(IPV4, IPV6))
        process.setblocking(False)
        await until(jobs.news)
        assert not jobs.news()

        async def heard() -> tuple[int, ...]:
            data = await asyncio.get_running_loop().sock_recv(process, 100)
            return struct.unpack("<4I", data)

        def held(_: int) -> set[FiveTuple]:
            return {IPV4, IPV6}

        assert jobs.tell({IPV4: 2, IPV6: 2}, 6, lambda _: set()) == {}, "connections of another job are not its to mark"
        assert jobs.tell({IPV4: 2, IPV6: 2, FOREIGN: 5}, 6, held) == {IPV4: "", IPV6: ""}
        assert await heard() == (8, theseus.LEVEL, 2, 6)
        assert jobs.tell({IPV4: 1, IPV6: 4, FOREIGN: 5}, 6, held) == {IPV6: ""}
        assert await heard() == (8, theseus.LEVEL, 4, 6)
        assert jobs.tell({IPV6: 4, FOREIGN: 0}, 6, held) == {IPV6: ""}
        assert jobs.tell({}, 6, held) == {}
        assert await heard() == (8, theseus.LEVEL, 0, 1), "nobody ranks it any more"
        process.close()

    listening(body)


@pytest.mark.parametrize("junk", [b"", b"abc", struct.pack("<I", 1), struct.pack("<I", 1) + bytes(35), bytes(40)])
def test_a_list_of_connections_is_as_long_as_it_says(junk: bytes) -> None:
    """Else it is none."""
    with pytest.raises(BadFrame):
        parse_connections(junk)


def test_no_step_is_no_step() -> None:
    """A count below one is a mistake of the caller's."""
    with pytest.raises(ValueError, match="1 or more"):
        progress.step(0)
