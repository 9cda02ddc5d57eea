"""Hosts leave the agents' group when no communicator connects them: rosters that exchange lists as ranks do."""

import random

import pytest

from theseus_py.agent.raft.members import Members
from theseus_py.agent.raft.roster import Roster


class Agents:
    def __init__(self, hosts):
        members = Members.of(bytes(16), [(host, "127.0.0.1:1") for host in hosts])
        self.rosters, self.now = {host: Roster(host) for host in hosts}, 0.0
        for roster in self.rosters.values():
            roster.hear_rank(0, members, "127.0.0.1:1")

    def run(self, *groups, is_calling=True):
        """Returns the members that each host of a group knows in the end. A list passes one group in each second."""
        for _ in range(25):
            self.now += 1
            lists = {host: Members.decode(roster.merged.encode()) for host, roster in self.rosters.items()}
            for host, roster in self.rosters.items():
                connected = frozenset(other for group in groups if host in group for other in group)
                for other in connected:
                    roster.hear_rank(0, lists[other], "127.0.0.1:1")
                roster.count(self.now, connected, is_calling=is_calling)
        return {host: "".join(sorted(self.rosters[host].merged.hosts)) for host in "".join(groups)}


def test_a_partner_leaves_with_the_hosts_behind_it_and_can_return():
    agents = Agents("abxyz")
    agents.run("ab", "bx", "xyz")
    assert agents.run("ab", "xyz") == dict.fromkeys("ab", "ab") | dict.fromkeys("xyz", "xyz")
    assert set(agents.run("ab", "ay", "xyz").values()) == {"abxyz"}


def test_hosts_that_others_still_connect_keep_their_raft_group():
    agents, chain = Agents("abcdefgh"), ("ab", "bc", "cd", "de", "ef", "fg", "gh")
    before = agents.rosters["a"].merged.group_secret
    agents.run("ah", *chain)
    agents.run(*chain)
    assert {(each.merged.census, each.merged.group_secret) for each in agents.rosters.values()} == {(1, before)}


def test_a_job_that_hangs_stays_together():
    agents = Agents("abc")
    agents.run("abc")
    assert agents.run("ab", is_calling=False) == dict.fromkeys("ab", "abc")


def test_idle_hosts_follow_those_that_have_left_them():
    agents = Agents("abxy")
    agents.run("abxy")
    agents.run("ab")
    agents.rosters["x"].hear(agents.rosters["a"].merged, "127.0.0.1:1")
    assert agents.run("xy", is_calling=False) == dict.fromkeys("xy", "xy")


def test_a_host_that_has_returned_stays_with_a_job_that_hangs():
    agents = Agents("abcx")
    agents.run("abcx")
    agents.run("abc")
    agents.rosters["x"].hear(agents.rosters["a"].merged, "127.0.0.1:1")
    assert agents.rosters["x"].left_by == set("abc")
    late = agents.rosters["a"].merged
    agents.run("abc", "abx")
    agents.rosters["x"].hear(late, "127.0.0.1:1")
    assert not agents.rosters["x"].left_by
    assert agents.run("ax", is_calling=False)["x"] == "abcx"


@pytest.mark.parametrize("seed", range(10))
def test_members_are_the_hosts_that_groups_connect(seed):
    chance, agents = random.Random(seed), Agents("abcdef")
    agents.run("abcdef")
    for _ in range(4):
        groups = ["".join(chance.sample("abcdef", 2)) for _ in range(chance.randint(1, 5))]
        for host, members in agents.run(*groups).items():
            reached = {host}
            for group in groups * len(groups):
                reached |= set(group) if reached & set(group) else set()
            assert set(members) == reached, groups
