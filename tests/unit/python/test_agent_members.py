"""Member lists of overlapping communicators merge into one, and an inquiry reaches all members."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace
from functools import reduce
from unittest.mock import Mock

import pytest

from theseus_py.agent.peers.channel import Kind
from theseus_py.agent.peers.inquiry import Inquiry
from theseus_py.agent.raft.members import Members


def communicator(hosts: str, ranks: int, made: int) -> Members:
    rows = [(host, f"10.0.0.{ord(host)}:4000") for host in hosts]
    return replace(Members.of(bytes([100 - made]) * 16, rows), made=made, order_made=made, ranks=ranks)


def test_the_order_of_merging_does_not_matter() -> None:
    lists = [communicator("ba", 2, 1), communicator("dcb", 6, 2), communicator("eb", 2, 3), communicator("bcd", 6, 4)]
    (merged,) = {reduce(Members.merge, each) for each in itertools.permutations(lists)}
    assert [host for host, _ in merged.rows] == list("dcbae")
    assert merged.secret == lists[0].secret
    assert all(merged.merge(each) == merged for each in [*lists, merged])
    assert Members.decode(merged.encode()) == merged == Members.from_saved(merged.to_save())


def test_only_other_hosts_or_another_order_make_a_new_raft_group() -> None:
    first = communicator("ab", 2, 1)
    assert first.merge(communicator("ba", 2, 2)).group_secret == first.group_secret
    assert first.merge(communicator("ab", 16, 2)).group_secret == first.group_secret
    assert first.merge(communicator("ba", 16, 2)).group_secret != first.group_secret
    assert first.merge(communicator("bc", 2, 2)).group_secret != first.group_secret


def test_the_new_address_of_an_agent_prevails() -> None:
    old = communicator("ab", 2, 1)
    moved = old.with_address("b", "10.0.0.1:1")
    assert old.merge(moved).address_of("b") == moved.merge(old).address_of("b") == "10.0.0.1:1"


def test_a_truncated_list_is_refused() -> None:
    payload = communicator("ab", 2, 1).encode()
    for size in (0, 10, 30, len(payload) - 1):
        with pytest.raises(ValueError, match="member list"):
            Members.decode(payload[:size])


def test_an_agent_that_does_not_vote_gets_all_reports_past_a_stopped_voter(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is connected only to the voters, of which the first one passes nothing on."""
    monkeypatch.setattr("theseus_py.agent.peers.inquiry._ROUND_SECONDS", 0.01)
    members = communicator("abcdefg", 7, 1)
    inquiries: dict[str, Inquiry] = {}

    def channel_of(host: str) -> Mock:
        connected = sorted(each for each in members.hosts - {host} if {host, each} & set(members.voters))

        def send(to: str, kind: int, payload: bytes) -> None:
            if to in connected and to != "a":
                inquiries[to].on_frame(host, kind, payload)

        return Mock(connected=connected, send=send)

    inquiries |= {host: Inquiry(host, channel_of(host), host.encode) for host in members.hosts}
    assert asyncio.run(inquiries["g"].ask(members.hosts)) == {host: host.encode() for host in "bcdefg"}
    with pytest.raises(ValueError, match=r"\w"):
        inquiries["g"].on_frame("b", Kind.REPLY, b"short")
