"""A restarted agent finds the others, and they find it, where ranks have their own NICs and some are dead."""

from __future__ import annotations

import asyncio
import secrets
from pathlib import Path

from unit.python.test_agent_channel import End, eventually

from theseus_py.agent.agent import Agent, Life
from theseus_py.agent.ipc.server import bind
from theseus_py.agent.ipc.wire import socket_name
from theseus_py.agent.main import _kept_addresses
from theseus_py.agent.peers.channel import key_of, listen_sockets
from theseus_py.agent.raft.members import Members
from theseus_py.agent.state import StateFolder


def test_it_dials_the_addresses_that_it_had_learnt(tmp_path: Path) -> None:
    async def scenario() -> None:
        job, a = secrets.token_hex(4), End("a")
        members = Members.of(b"s" * 32, [("a", str(a.address)), ("b", "127.0.0.1:1")])
        await a.channel.serve(a.listener)
        a.channel.listen_also(["127.0.0.9"])
        a.channel.join(key_of(job, members.group_secret), members.hosts, {})
        state = StateFolder(tmp_path / "state", job, "b")
        state.save("members.json", members.to_save())
        for _ in range(2):
            b = Agent(job, "b", state, "127.0.0.1:1", life=Life(stay=True, keep=True))
            running = asyncio.ensure_future(b.run(bind(socket_name(job, "b")), *listen_sockets(["127.0.0.1"], 0)))
            await eventually(lambda b=b: b.channel.connected and state.load("addresses.json"))
            b.stop()
            await running
            a.channel._servers[0].close()  # at the address in the member list
        await a.channel.close()

    asyncio.run(scenario())


def test_it_listens_where_it_is_known_unless_that_address_is_gone(tmp_path: Path) -> None:
    state = StateFolder(tmp_path / "state", "job", "a")
    assert _kept_addresses(state, "a") == []
    state.save("members.json", Members.of(b"s" * 32, [("a", "127.0.0.9:1"), ("b", "192.0.2.1:1")]).to_save())
    assert [_kept_addresses(state, host) for host in "abc"] == [["127.0.0.9"], [], []]
