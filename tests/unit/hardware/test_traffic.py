"""Which end loses packets, and when a NIC is shared. tests/cluster/test_hardware.py has real connections."""

from __future__ import annotations

import itertools

import pytest

from theseus_py.agent.hardware.judges.cluster import ClusterJudge, Facts
from theseus_py.agent.hardware.judges.traffic import LossJudge, SharingJudge, Transfer, tcp_load
from theseus_py.finding import Finding

MESH = ["".join(pair) for pair in itertools.permutations("abcd", 2)]
RING = ["ab", "bc", "cd", "da"]
INTO_B = ["ab", "cb", "db"]


class Cluster:
    def __init__(self) -> None:
        self.now, self.leader, self.hosts = 0, ClusterJudge(), {host: LossJudge() for host in "abcd"}
        self.known: list[Finding] = []

    def run(self, seconds: int, paths: list[str], lossy: list[str], **how: float) -> set[tuple[str, str]]:
        """Returns all that was said meanwhile."""
        said = set()
        for _ in range(seconds):
            self.now += 1
            facts = {}
            for host, judge in self.hosts.items():
                own = [Transfer("eth0", to, True, 10**6, 0, 1000, 0, 20000) for at, to in paths if at == host]
                own = [each._replace(**{"lost": 30, **how}) if host + each.peer in lossy else each for each in own]
                facts[host] = Facts((), ((host, "eth0"),), judge.take(self.now, own)).encode()
            self.found = self.leader.take(self.now, facts, self.known)
            said |= {(each.kind, each.host) for each in self.found}
        return said


@pytest.mark.parametrize(
    ("paths", "lossy", "host"),
    [
        (MESH, INTO_B, "b"),
        (MESH, ["ba", "bc", "bd"], "b"),
        (RING, ["ab", "bc"], "b"),
        (RING, ["ab"], ""),
        (MESH, ["ab", "ba"], ""),
        (MESH, ["ac", "ad", "bc", "bd"], ""),
        (MESH, MESH, ""),
    ],
)
def test_a_nic_is_named_only_if_no_other_part_explains_the_loss(paths: list, lossy: list, host: str) -> None:
    assert Cluster().run(20, paths, lossy) == {("lossy" if host else "lossy_path", host)}


@pytest.mark.parametrize("how", [{"lost": 2}, {"lost": 600}, {"queued": 0.2}, {"window": 200_000}], ids=str)
def test_rare_losses_outages_and_congestion_are_no_lossy_nic(how: dict) -> None:
    assert not Cluster().run(30, MESH, INTO_B, **how)


def test_a_short_burst_and_a_shared_nic_are_none_either() -> None:
    cluster = Cluster()
    assert not cluster.run(3, MESH, INTO_B) | cluster.run(20, MESH, [])
    cluster.known = [Finding("shared", "note", "", "b", "eth0")]
    assert not cluster.run(20, MESH, INTO_B)


def test_only_clean_traffic_ends_the_finding() -> None:
    cluster = Cluster()
    cluster.run(20, MESH, [])
    cluster.run(6, MESH, INTO_B)
    cluster.run(100, [], [])
    assert [each.text for each in cluster.found] == [
        "NIC eth0 of host b loses about 3 % of the packets that it receives"
    ]
    assert cluster.run(20, MESH, ["ab"]) | cluster.run(20, MESH, []) == {("lossy", "b")}
    assert not cluster.found


def test_sharing_begins_at_once_and_outlasts_a_neighbours_pauses() -> None:
    judge = SharingJudge()

    def take(now: int, others: int, dscp: int = 0) -> str:
        transfers = [Transfer("eth0", "a", True, 10**6), Transfer("eth0", "b", False, others, dscp=dscp)]
        return judge.take(now, tcp_load(transfers, 1), 1e8).get("shared", "")

    assert not take(1, 5 * 10**6)  # most of a slow NIC's traffic, but not why it is slow
    assert take(2, 5 * 10**7) == take(15, 0) == "is shared: it carries 400 Mbit/s for other processes"
    assert not take(30, 0)
    assert take(31, 5 * 10**7, dscp=8).endswith("in a higher traffic class")
