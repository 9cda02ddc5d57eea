"""What an agent makes of processes that tell it of queue pairs.

With real ones: tests/unit/leveller_shim/test_program.py.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import struct
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from leveller.agent.peers import Peers
from leveller.cli.console import Failure
from leveller.cli.run import settings_for
from leveller.core.model import FiveTuple
from leveller.jobs import theseus
from leveller.jobs.pairs import GONE, HELLO, MARK, MARKED, PAIR, PEER, QueuePairs
from leveller.jobs.theseus import TheseusJobs

ONE, TWO = (bytes(10) + b"\xff\xff" + bytes([10, 0, 0, host]) for host in (1, 2))
FLOW = FiveTuple("udp", "10.0.0.1", 50000, "10.0.0.2", 4791)


class Process:
    """A connection as the preloaded library makes it."""

    async def greet(self) -> Process:
        self.reader, self.writer = await asyncio.open_unix_connection(theseus.NAME)
        self.say(HELLO, struct.pack("<I", 1))
        return self

    def say(self, kind: int, payload: bytes) -> None:
        self.writer.write(struct.pack("<II", len(payload), kind) + payload)

    def pair(self, number: int = 5, peer: int = 6, refusal: int = 0) -> None:
        self.say(PAIR, struct.pack("<16sI16sIIIII", ONE, number, TWO, peer, 50000, 2, 2, refusal))

    async def hear(self) -> tuple[int, bytes]:
        length, kind = struct.unpack("<II", await self.reader.readexactly(8))
        return kind, await self.reader.readexactly(length)


def with_agent(
    monkeypatch: pytest.MonkeyPatch, body: Callable[[QueuePairs, list[tuple[str, bytes]]], Awaitable[None]]
) -> None:
    monkeypatch.setattr(theseus, "NAME", f"\0leveller-pairs-{os.getpid()}-{time.monotonic_ns()}")

    async def main() -> None:
        told: list[tuple[str, bytes]] = []
        pairs = QueuePairs(lambda: None, lambda *each: told.append(each))
        jobs = TheseusJobs(lambda *_: None, pairs)
        await jobs.listen()
        try:
            await asyncio.wait_for(body(pairs, told), 10)
        finally:
            jobs.close()

    asyncio.run(main())


async def until(true: Callable[[], object]) -> None:
    while not true():
        await asyncio.sleep(0.002)


def test_a_pair_is_a_flow_that_can_be_marked(monkeypatch: pytest.MonkeyPatch) -> None:
    """What holds is what its process says, with a reason where that is not what was asked for."""

    async def body(pairs: QueuePairs, _: object) -> None:
        process = await Process().greet()
        process.pair()
        await until(lambda: pairs.flows == {FLOW})
        assert pairs.flows_of([os.getpid()]) == {FLOW}
        assert pairs.flows_of([1]) == set()
        assert pairs.apply({FLOW: 40})[FLOW].reason == "the queue pair is being changed"
        assert await process.hear() == (MARK, struct.pack("<16sII", ONE, 5, 40))
        process.say(MARKED, struct.pack("<16sIII", ONE, 5, 40 << 2 | 2, 0))
        await until(lambda: pairs.apply({FLOW: 40})[FLOW].effective == 40)
        assert pairs.apply({}) == {}
        assert await process.hear() == (MARK, struct.pack("<16sII", ONE, 5, 0)), "without a level, its own class"
        process.say(MARKED, struct.pack("<16sIII", ONE, 5, 40 << 2 | 2, errno.EPROTO))
        await until(lambda: "sequence numbers" in pairs.apply({FLOW: 0})[FLOW].reason)
        process.say(GONE, struct.pack("<16sI", ONE, 5))
        await until(lambda: not pairs.flows)

    with_agent(monkeypatch, body)


def test_a_link_local_peer_is_reached_through_the_pairs_interface(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    own, peer = (b"\xfe\x80" + bytes(13) + bytes([host]) for host in (1, 2))
    addresses = tmp_path / "if_inet6"
    addresses.write_text(f"{'0' * 31}1 01 80 10 80       lo\n{own.hex()} 03 40 20 80     eth1\n")
    monkeypatch.setattr("leveller.jobs.pairs._IPV6_ADDRESSES", addresses)

    async def body(pairs: QueuePairs, told: list[tuple[str, bytes]]) -> None:
        listened: list[str] = []
        pairs.on_address = listened.append
        process = await Process().greet()
        process.say(PAIR, struct.pack("<16sI16sIIIII", own, 5, peer, 6, 50000, 2, 2, 0))
        process.say(PEER, struct.pack("<16s16s7I", own, peer, 1, 5, 6, 0, 0, 0, 0))
        await until(lambda: told)
        assert (listened, told[0][0]) == (["fe80::1%eth1"], "fe80::2%eth1")

    with_agent(monkeypatch, body)


def test_messages_for_a_process_that_has_ended_are_dropped_quietly(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def body(pairs: QueuePairs, _: object) -> None:
        with socket.socket(socket.AF_UNIX) as process:
            process.connect(theseus.NAME)
            process.sendall(struct.pack("<III", 4, HELLO, 1))
            process.sendall(struct.pack("<II16sI16sIIIII", 56, PAIR, ONE, 5, TWO, 6, 50000, 2, 2, 0))
            await until(lambda: pairs.flows)
        for _ in range(100):
            pairs.deliver(struct.pack("<16s16s7I", TWO, ONE, 1, 6, 5, 0, 0, 0, 0))
        await until(lambda: not pairs.flows)

    with_agent(monkeypatch, body)
    assert not caplog.records


def test_what_ends_tell_each_other_finds_its_way(monkeypatch: pytest.MonkeyPatch) -> None:
    """To the host that the peer's gid names; back only from the peer."""

    async def body(pairs: QueuePairs, told: list[tuple[str, bytes]]) -> None:
        process = await Process().greet()
        process.pair()
        there, back = (
            struct.pack("<16s16s7I", *gids, 1, *numbers, 0, 0, 0, 0)
            for gids, numbers in (((ONE, TWO), (5, 6)), ((TWO, ONE), (6, 5)))
        )
        process.say(PEER, there)
        await until(lambda: told == [("10.0.0.2", there)])
        pairs.deliver(struct.pack("<16s16s7I", TWO, ONE, 1, 7, 5, 0, 0, 0, 0))  # from no peer of it
        pairs.deliver(there)  # for nobody here
        pairs.deliver(back)
        assert await process.hear() == (PEER, back)

    with_agent(monkeypatch, body)


@pytest.mark.parametrize(
    ("kind", "payload"),
    [
        (PAIR, b"short"),
        (PAIR, struct.pack("<16sI16sIIIII", ONE, 9, TWO, 6, 1 << 16, 0, 0, 0)),
        (PEER, bytes(59)),
        (GONE, struct.pack("<16sI", ONE, 5)),
        (MARKED, struct.pack("<16sIII", ONE, 5, 0, 0)),
    ],
    ids=["short", "no port", "no message", "another's pair is gone", "another's pair is marked"],
)
def test_a_protocol_violation_drops_the_connection(kind: int, payload: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also who speaks for a pair of another process, which stays."""

    async def body(pairs: QueuePairs, _: object) -> None:
        owner = await Process().greet()
        owner.pair()
        await until(lambda: pairs.flows)
        outsider = await Process().greet()
        outsider.say(kind, payload)
        assert await outsider.reader.read() == b""
        assert pairs.flows == {FLOW}

    with_agent(monkeypatch, body)


def test_run_sets_the_job_and_the_library(tmp_path: Path) -> None:
    """Other preloaded libraries stay; a job without a name is none."""
    library = tmp_path / "libleveller_rdma.so"
    with pytest.raises(Failure, match="libibverbs-dev"):
        settings_for({}, "llama", library)
    library.touch()
    assert settings_for({"LD_PRELOAD": "a.so b.so", "LEVELLER_JOB": "x"}, "", library) == {
        "LEVELLER_JOB": "x",
        "LD_PRELOAD": f"a.so:b.so:{library}",
    }
    with pytest.raises(Failure, match="no job given"):
        settings_for({}, "", library)


def test_the_port_for_other_agents_is_open_only_on_addresses_of_queue_pairs(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]

    def is_open(address: str) -> bool:
        with socket.socket() as connection:
            return connection.connect_ex((address, port)) == 0

    async def body(pairs: QueuePairs, _: list[tuple[str, bytes]]) -> None:
        peers = Peers(port, b"s" * 32)
        await peers.listen(pairs)
        assert not is_open("127.0.0.1")
        process = await Process().greet()
        for address in ("0.0.0.0", "127.0.0.2", "127.0.0.1"):
            gid = ONE[:12] + socket.inet_aton(address)
            process.say(PAIR, struct.pack("<16sI16sIIIII", gid, 5, TWO, 6, 50000, 2, 2, 0))
        while not is_open("127.0.0.1"):
            await asyncio.sleep(0.01)
        assert not is_open("127.0.0.2")
        peers.close()

    with_agent(monkeypatch, body)
