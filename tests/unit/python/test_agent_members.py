"""Member lists of overlapping communicators merge into one, in whatever order they arrive."""

from __future__ import annotations

import itertools
from dataclasses import replace
from functools import reduce

import pytest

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


def test_the_saved_list_of_an_earlier_release_is_read() -> None:
    saved = {"secret": "00" * 16, "rows": [["a", "10.0.0.1:4000"]]}
    assert Members.from_saved(saved) == Members.of(bytes(16), [("a", "10.0.0.1:4000")])


def test_a_truncated_list_is_refused() -> None:
    payload = communicator("ab", 2, 1).encode()
    for size in (0, 10, 30, len(payload) - 1):
        with pytest.raises(ValueError, match="member list"):
            Members.decode(payload[:size])
