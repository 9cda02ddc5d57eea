"""A program on RDMA, started as `leveller run` does: its traffic class changes while it sends, unnoticed."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from unit.leveller_shim.idle_pairs import change_idle_pairs

from leveller.agent.agent import Agent, AgentOptions
from leveller.agent.config import Config
from leveller.agent.peers import Peers
from leveller.controller.server import ControllerServer
from leveller.controller.state import ControllerState
from leveller.core.levels import LowestRateFirst
from leveller.enforce import Refusing
from leveller.jobs import theseus
from leveller.jobs.pairs import NO_TABLE, QueuePairs
from leveller.jobs.theseus import TheseusJobs

BUILD = Path(os.environ.get("THESEUS_BUILD_DIR", Path(__file__).resolve().parents[3] / "build"))
SHIM = BUILD / "lib" / "libleveller_rdma.so"
ECN = 2  # of the program's own
OWN = 63  # the mark that stands for its class
# Each priority has the DSCP that it has over TCP.
TABLE = "0,32,64,96,128,160"
SECRET = b"a secret of this test"

pytestmark = pytest.mark.skipif(
    not (SHIM.exists() and (BUILD / "tests" / "verbs_opens").exists()),
    reason="the verbs programs are not built: install libibverbs-dev and libgtest-dev, then run make test",
)


class Program:
    """One process of the program, on an emulated device of its own."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.pair = ""

    def say(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line.encode() + b"\n")

    async def line(self) -> str:
        assert self.process.stdout is not None
        return (await self.process.stdout.readline()).decode().strip()

    async def stop(self) -> set[int]:
        """Ends the sending. Returns the traffic classes that the program saw, if all came whole."""
        said = await self.line()
        assert said.startswith("whole:"), said
        assert " 0 received" not in said
        return {int(each) for each in said.partition("classes ")[2].split()}


@asynccontextmanager
async def running(name: str, sockets: tuple[str, str], shims: tuple[bool, bool]) -> AsyncIterator[list[Program]]:
    """Two connected processes, with the agents' sockets and with or without the shim."""
    wire = f"verbs-{os.getpid()}-{time.monotonic_ns()}"
    programs = []
    async with AsyncExitStack() as stack:
        for number in (0, 1):
            environment = {
                "THESEUS_IB_CLASSES": TABLE,
                **os.environ,
                "LD_LIBRARY_PATH": str(BUILD / "tests" / "verbs"),
                "VERBS_WIRE": wire,
                "VERBS_PROCESS": str(number),
                "LEVELLER_SOCKET": sockets[number],
                **({"LD_PRELOAD": str(SHIM)} if shims[number] else {}),
            }
            process = await asyncio.create_subprocess_exec(
                BUILD / "tests" / name, env=environment, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
            )
            stack.push_async_callback(process.wait)
            stack.callback(lambda process=process: process.returncode is None and process.kill())
            programs.append(Program(process))
        for program in programs:
            program.pair = (await program.line()).removeprefix("pair ")
        for program, other in zip(programs, reversed(programs), strict=True):
            program.say(other.pair)
        yield programs


@asynccontextmanager
async def agent(
    monkeypatch: pytest.MonkeyPatch, tell: Callable[[str, bytes], None] = lambda *_: None
) -> AsyncIterator[tuple[str, QueuePairs]]:
    """An agent's ear for processes: its socket's name, and the queue pairs it hears of."""
    name = f"leveller-rdma-test-{os.getpid()}-{time.monotonic_ns()}"
    monkeypatch.setattr(theseus, "NAME", "\0" + name)
    pairs = QueuePairs(lambda: None, tell)
    jobs = TheseusJobs(lambda *_: None, pairs)
    await jobs.listen()
    try:
        yield name, pairs
    finally:
        jobs.close()


async def until(true: Callable[[], object]) -> None:
    while not true():
        await asyncio.sleep(0.002)


async def change(dscp: int, *agents: QueuePairs) -> None:
    """Gives all pairs this DSCP, and waits until they have it."""
    for pairs in agents:
        marks = dict.fromkeys(pairs.flows, dscp)
        await until(lambda pairs=pairs, marks=marks: all(e.effective == dscp for e in pairs.apply(marks).values()))


def run(body: Awaitable[None]) -> None:
    async def main() -> None:
        await asyncio.wait_for(body, 120)

    asyncio.run(main())


@pytest.mark.parametrize(("name", "extended"), [("verbs_linked", False), ("verbs_opens", False), ("verbs_opens", True)])
def test_classes_change_under_a_program(name: str, extended: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whether it is linked to libibverbs or opens it, and also if it uses ibv_wr_* and ibv_start_poll.

    Each message comes once, in order; the ECN bits stay.
    """
    if extended:
        monkeypatch.setenv("VERBS_EXTENDED", "1")

    async def body() -> None:
        async with agent(monkeypatch) as (socket, pairs), running(name, (socket, socket), (True, True)) as programs:
            await until(lambda: len(pairs.flows) == 2)
            for dscp in (8, 40, 32, 0, 24):
                await change(dscp, pairs)
            for program in programs:
                program.say("stop")
            for program in programs:
                seen = await program.stop()
                assert 24 << 2 | ECN in seen
                assert seen <= {dscp << 2 | ECN for dscp in (8, 40, 32, 0, 24)}

    run(body())


def test_ends_on_two_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their agents carry what the ends tell each other."""

    async def body() -> None:
        port = 20000 + os.getpid() % 10000
        peers = [Peers(port, SECRET, f"127.0.0.{number}") for number in (1, 2)]
        async with (
            agent(monkeypatch, peers[0].tell) as (one, first),
            agent(monkeypatch, peers[1].tell) as (two, second),
        ):
            for each, pairs in zip(peers, (first, second), strict=True):
                await each.listen(pairs)
            async with running("verbs_opens", (one, two), (True, True)) as programs:
                await until(lambda: first.flows and second.flows)
                for dscp in (8, 40, 16):
                    await change(dscp, first, second)
                for program in programs:
                    program.say("stop")
                for program in programs:
                    assert 16 << 2 | ECN in await program.stop()
            for each in peers:
                each.close()

    run(body())


def test_without_the_other_end_nothing_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The traffic goes on, and what was refused has its reason."""

    async def body() -> None:
        async with (
            agent(monkeypatch) as (socket, pairs),
            running("verbs_opens", (socket,) * 2, (True, False)) as programs,
        ):
            await until(lambda: pairs.flows)
            marks = dict.fromkeys(pairs.flows, 40)
            await until(lambda: all("leveller run" in each.reason for each in pairs.apply(marks).values()))
            assert [(each.requested, each.effective) for each in pairs.apply(marks).values()] == [(40, OWN)]
            for program in programs:
                program.say("stop")
            for program in programs:
                assert await program.stop() == {ECN}

    run(body())


def test_the_table_of_the_site_gives_the_class(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two levels share each of its entries here. A flow without a level has the program's class again."""
    monkeypatch.setenv("THESEUS_IB_CLASSES", "104:3,136,184:5")

    async def body() -> None:
        async with agent(monkeypatch) as (socket, pairs), running("verbs_opens", (socket,) * 2, (True, True)) as both:
            await until(lambda: len(pairs.flows) == 2)
            for dscp in (40, 32, OWN, 0):
                await change(dscp, pairs)
            for program in both:
                program.say("stop")
            for program in both:
                assert {104 | ECN} <= await program.stop() <= {ECN, 104 | ECN, 184 | ECN}

    run(body())


def test_without_a_table_pairs_stay_in_their_class(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """Each process says so once."""
    monkeypatch.setenv("THESEUS_IB_CLASSES", "")

    async def body() -> None:
        async with agent(monkeypatch) as (socket, pairs), running("verbs_opens", (socket,) * 2, (True, True)) as both:
            await until(lambda: len(pairs.flows) == 2)
            for dscp in (40, 0):
                marks = dict.fromkeys(pairs.flows, dscp)
                await until(lambda marks=marks: all(each.reason == NO_TABLE for each in pairs.apply(marks).values()))
            for program in both:
                program.say("stop")
            for program in both:
                assert await program.stop() == {ECN}

    run(body())
    assert capfd.readouterr().err.count("THESEUS_IB_CLASSES") == 2


@pytest.mark.parametrize("gid_type", [0, 1], ids=["InfiniBand", "RoCE v1"])
def test_pairs_without_dscp_stay_as_they_are(gid_type: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VERBS_GID_TYPE", str(gid_type))

    async def body() -> None:
        async with agent(monkeypatch) as (socket, pairs), running("verbs_opens", (socket,) * 2, (True, True)) as both:
            await until(lambda: len(pairs.flows) == 2)
            marks = dict.fromkeys(pairs.flows, 40)
            await until(lambda: all("no DSCP" in each.reason for each in pairs.apply(marks).values()))
            for program in both:
                program.say("stop")
            for program in both:
                assert await program.stop() == {ECN}

    run(body())


@pytest.mark.slow
def test_many_pairs_change_with_few_messages() -> None:
    """One end of each stays in RTR. A change takes five messages, and some more where answers are late."""
    connections = 256
    (change,) = change_idle_pairs(BUILD, SHIM, connections, 1)
    assert change.messages < 2 * connections * 30


def test_a_forked_child_keeps_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """The agent sees the end of a process at once, though its child lives on."""

    async def body() -> None:
        async with (
            agent(monkeypatch) as (socket, pairs),
            running("verbs_opens", (socket, socket), (True, True)) as both,
        ):
            await until(lambda: len(pairs.flows) == 2)
            parent = both[0].process
            children = Path(f"/proc/{parent.pid}/task/{parent.pid}/children")
            both[0].say("fork")
            await until(children.read_text)
            child = Path("/proc") / children.read_text().strip()
            parent.kill()
            await until(lambda: len(pairs.flows) == 1)
            assert child.exists()
            assert parent.stdin is not None
            parent.stdin.close()

    run(body())


def test_a_level_reaches_the_device(monkeypatch: pytest.MonkeyPatch) -> None:
    """From the controller through the agent; the job is found by LEVELLER_JOB. The highest of six levels is CS5."""
    name = f"leveller-rdma-test-{os.getpid()}-{time.monotonic_ns()}"
    monkeypatch.setattr(theseus, "NAME", "\0" + name)
    monkeypatch.setenv("LEVELLER_JOB", "llama")

    async def body() -> None:
        controller = ControllerServer(ControllerState(LowestRateFirst(6)), SECRET, 0.1)
        port = await controller.listen("127.0.0.1", 0)
        options = AgentOptions("host", ("127.0.0.1", port), 0.1, peers=port % 65535 + 1)
        host = Agent(options, SECRET, Config(), None, Refusing("only queue pairs are marked here"))
        working = [asyncio.ensure_future(each) for each in (controller.run(), host.run())]
        hosts = controller.state.hosts
        async with running("verbs_opens", (name, name), (True, True)) as programs:
            await until(lambda: "host" in hosts and hosts["host"].marked.marked == 2)
            for program in programs:
                program.say("stop")
            for program in programs:
                assert 40 << 2 | ECN in await program.stop()
        for each in working:
            each.cancel()
        await asyncio.gather(*working, return_exceptions=True)
        host.close()
        await controller.close()

    run(body())
