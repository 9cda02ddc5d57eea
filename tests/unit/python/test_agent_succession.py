"""Hosts leave the member list and come back, and what the agents know of slow NICs outlives their log."""

from __future__ import annotations

import itertools
from dataclasses import replace
from functools import reduce

import msgspec
import pytest

from theseus_py import _core
from theseus_py.agent.ipc.wire import Packer
from theseus_py.agent.monitors.leader import Leader
from theseus_py.agent.monitors.messages import Memory, Report
from theseus_py.agent.raft.handover import Handover
from theseus_py.agent.raft.members import Members
from theseus_py.agent.raft.roster import Roster
from theseus_py.healing.layout import Inventory, NicInfo
from theseus_py.healing.publish import HEALTH, Published


def address(host: str) -> str:
    return f"10.0.0.{ord(host)}:4000"


def group(hosts: str, made: int) -> Members:
    members = Members.of(bytes([made]) * 16, [(host, address(host)) for host in hosts])
    return replace(members, made=made, order_made=made, ranks=len(hosts), succeeded=made)


def notice(known: bytes, hosts: str) -> bytes:
    packer = Packer().text("").text(known).u32(len(hosts))
    for host in hosts:
        packer.text(host)
    return packer.take()


def order(members: Members | None) -> str:
    assert members is not None
    return "".join(host for host, _ in members.rows)


def test_hosts_leave_and_return_alike_in_any_order_of_merging() -> None:
    first = group("abcde", 1)
    left = Members.decode(notice(first.encode(), "ac"))
    back = left.with_address("c", "10.0.0.1:1")
    lists = [first, left, group("edb", 2), group("ecdbf", 3), back]
    (merged,) = {reduce(Members.merge, each) for each in itertools.permutations(lists)}
    assert (order(merged), merged.gone, merged.secret) == ("ecdbf", {"a"}, first.secret)
    assert merged.address_of("c") == "10.0.0.1:1"
    for each in (*lists, merged, left.merge(lists[3])):
        assert Members.decode(each.encode()) == each == Members.from_saved(each.to_save())


def test_a_host_that_returns_does_not_meet_its_old_raft_group() -> None:
    first = group("abc", 1)
    again = first.without("b").with_address("b", address("b"))
    assert again.rows == first.rows and again.group_secret != first.group_secret
    reordered_twice = first.merge(group("bac", 2)).merge(group("abc", 3))
    assert reordered_twice.rows == first.rows and reordered_twice.group_secret != first.group_secret
    assert group("a", 1).merge(group("a", 2)).group_secret == group("a", 1).group_secret


def test_a_host_was_away_only_if_another_of_its_group_has_stayed() -> None:
    first = group("abc", 1)
    back = first.without("b").with_address("b", address("b"))
    assert [back.went_on_without(host, first) for host in "abc"] == [False, True, False]
    both_ways = back.merge(first.without("ac"))  # each part has dismissed the other, and neither may drop its log
    assert not both_ways.went_on_without("b", first.without("ac"))


def test_only_a_local_rank_brings_a_host_back() -> None:
    first, roster = group("abc", 1), Roster("b")
    roster.hear_rank("process", first, address("b"))
    assert not roster.hear(first.without("b"), address("b"))
    assert roster.hear_rank("process", first.without("b"), address("b"))
    assert roster.merged is not None and order(first.without("b").merge(roster.merged)) == "abc"


def test_a_survivor_keeps_the_job_from_being_taken_for_another() -> None:
    for survivor_speaks in (False, True):
        first, roster = group("ab", 1), Roster("a")
        roster.hear_rank("dead", first, address("a"))
        roster.forget("dead", [])
        if survivor_speaks:
            roster.hear_rank("survivor", Members.decode(notice(first.encode(), "")), address("a"))
        roster.hear_rank("newcomer", group("ab", 2), address("a"))
        assert roster.is_replaced != survivor_speaks


def test_malformed_histories_are_refused() -> None:
    whole = group("abc", 1).without("b").encode()
    contradiction = replace(group("ab", 1), lives=(("a", 1),)).encode()
    for payload in (whole[:-1], whole + b"x", contradiction, notice(notice(whole, ""), ""), notice(b"", "a")):
        with pytest.raises(ValueError, match="member list"):
            Members.decode(payload)


def log_with(healing: int) -> _core.ContextLog:
    log = _core.ContextLog(1)
    log.apply(_core.encode_record({"kind": "attribute", "name": "healing", "initial": healing}))
    return log


def test_ranks_keep_a_healed_log_until_the_next_is_healed_or_time_is_up() -> None:
    handover = Handover()
    handover.begin(log_with(0), 0)
    assert not handover.withholds
    handover.begin(log_with(1), 0)
    handover.begin(None, 1)  # the hosts have changed again
    assert not handover.ends(log_with(0), 2) and handover.withholds
    assert handover.ends(log_with(1), 2) and not handover.withholds
    handover.begin(log_with(1), 3)
    assert handover.ends(None, 1000) and not handover.withholds


@pytest.mark.parametrize(("defined", "marked"), [(set(), {(1, 1): 0.25}), ({HEALTH}, {})])
def test_a_new_leader_marks_what_any_host_remembers_unless_its_log_knows_better(
    defined: set[str], marked: dict[tuple[int, int], float]
) -> None:
    def report(host: int, memory: Memory | None) -> bytes:
        nics = tuple(NicInfo(10 * host + rail, f"eth{rail}", f"10.{rail}.0.{host}", 1e8) for rail in (1, 2))
        return msgspec.msgpack.encode(
            Report(0, msgspec.json.encode(Inventory("", 1, True, nics)).decode(), memory=memory)
        )

    leader = Leader(["new", "old"], Published(defined=defined), 1)
    changed = leader.step(0, {"new": report(1, None), "old": report(2, Memory({22: 0.25, 99: 0.5}))})
    assert leader.monitor is not None and (leader.monitor.marked, changed) == (marked, bool(marked))
