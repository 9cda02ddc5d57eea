"""The cluster check's rounds and judgements, on made-up measurements."""

from __future__ import annotations

import itertools
import random
from collections import defaultdict
from types import SimpleNamespace

import pytest

from theseus_py.check.cluster.hosts import WRONG_BITS, End, Gpu, Host, Nic, Path, Transfer, selecting
from theseus_py.check.cluster.judges.cabling import judge_cables, judge_paths
from theseus_py.check.cluster.judges.equipment import judge_equipment
from theseus_py.check.cluster.judges.gpus import slow_gpus, usual_rates
from theseus_py.check.cluster.judges.rates import NicRates
from theseus_py.check.cluster.nic_steps import _with_other_partners
from theseus_py.check.cluster.rounds import matchings, nic_pairs, partners_for
from theseus_py.finding import Finding

NICS = ("eth0", "eth1", "eth2")


def named(findings):
    return sorted((each.kind, each.host, each.nic or each.gpu) for each in findings)


def paths_of(hosts, nics=NICS):
    for (one, other), nic in itertools.product(itertools.chain(*matchings(hosts)), nics):
        yield from itertools.permutations((End(f"h{one}", nic), End(f"h{other}", nic)))


def transfers(hosts, sends=None, receives=None, nics=NICS):
    """Rates are 100 and a little noise, unless a NIC has a lower one."""
    draw, sends = random.Random(hosts), sends or {}
    receives = sends if receives is None else receives
    rates = [(*ends, min(sends.get(ends[0], 100), receives.get(ends[1], 100))) for ends in paths_of(hosts, nics)]
    return [Transfer(*ends, rate * draw.uniform(0.9, 1), "" if rate else "silence") for *ends, rate in rates]


def cluster(hosts=4, gpus=2):
    return [
        Host(
            f"h{host}",
            [host],
            nics=[Nic(name, mtu=9000) for name in NICS],
            gpus=[Gpu("H100", f"pci{gpu}", 90, rates={"arithmetic": 100, "to_host": 50}) for gpu in range(gpus)],
        )
        for host in range(hosts)
    ]


@pytest.mark.parametrize("hosts", [*range(2, 20), 255, 256, 1024])
def test_three_rounds_give_every_host_several_partners(hosts):
    rounds = matchings(hosts)
    assert len(rounds) == (1 if hosts == 2 else 3)
    for pairs in rounds:
        assert len(set(itertools.chain(*pairs))) == 2 * len(pairs) == hosts - hosts % 2
    met = {frozenset(pair) for pair in itertools.chain(*rounds)}
    assert len(met) == sum(map(len, rounds))
    reached, partners = [0], defaultdict(set)
    for one, other in met:
        partners[one].add(other)
        partners[other].add(one)
    for host in reached:
        reached += partners[host] - set(reached)
    assert len(reached) == hosts, "a group of hosts is compared only among itself"
    assert hosts == 2 or min(map(len, partners.values())) >= 2


def test_suspects_get_new_partners_that_are_no_suspects():
    def all_fit(suspect, other):
        return True

    assert partners_for([0, 1], 5, {frozenset((0, 2))}, all_fit) == [(0, 3), (1, 2)]
    assert partners_for([0, 1, 2], 4, (), all_fit) == [(0, 3), (1, 2)]
    assert partners_for([0, 1], 2, {frozenset((0, 1))}, all_fit) == [(0, 1)]
    assert partners_for([0, 1, 2], 5, (), lambda suspect, other: (suspect, other) in {(0, 4), (2, 3)}) == [
        (0, 4),
        (2, 3),
    ]


def test_a_suspect_that_no_host_fits_can_be_the_partner_of_another():
    assert partners_for([0, 1], 2, (), lambda suspect, other: suspect == 1) == [(1, 0)]


def test_a_slow_nic_is_measured_again_with_a_working_nic_of_another_name():
    hosts = [Host(f"h{n}", [n], nics=[Nic(f"eth{n}", subnet="1", is_down=n == 1)]) for n in range(6)]
    ends = [End(host.name, host.nics[0].name) for host in hosts]
    rates = {(0, 2): 1.0, (2, 3): 10.0, (4, 5): 10.0}
    transfers = [Transfer(ends[a], ends[b], rate) for pair, rate in rates.items() for a, b in (pair, pair[::-1])]
    state = SimpleNamespace(hosts=hosts, result=SimpleNamespace(faults=[]))
    ((slow, partner),) = _with_other_partners(state, transfers, set(map(frozenset, rates)))
    assert (slow.end, partner.end) == (ends[0], ends[3])


def test_nics_pair_by_subnet_then_by_name_then_in_order():
    ours = [Nic("a", subnet="1"), Nic("b", subnet="2"), Nic("c", subnet="3"), Nic("d"), Nic("e")]
    theirs = [Nic("x"), Nic("c", subnet="4"), Nic("a", subnet="2"), Nic("b", subnet="1")]
    assert [one.name + other.name for one, other in nic_pairs(ours, theirs)] == ["ab", "ba", "cc", "dx"]


def test_a_port_is_selected_alone_even_if_its_device_has_two():
    assert selecting([Nic("a", port="mlx5_1"), Nic("b", port="mlx5_2:2")])["NCCL_IB_HCA"] == "=mlx5_1:1,mlx5_2:2"


@pytest.mark.parametrize("hosts", [2, 3, 8, 256])
def test_healthy_nics_are_not_named(hosts):
    rates = NicRates(transfers(hosts))
    assert not rates.suspects() and not list(rates.findings({}))


@pytest.mark.parametrize("hosts", [3, 4, 7, 8, 256])
def test_slow_and_dead_nics_are_named_and_their_partners_are_not(hosts):
    slow, dead = End("h1", "eth1"), End("h2", "eth0")
    rates = NicRates(transfers(hosts, {slow: 50, dead: 0}))
    assert rates.suspects() == {slow}
    assert named(rates.findings({})) == [("nic_fails", *dead), ("nic_slow", *slow)]


def test_the_slow_direction_is_named():
    (finding,) = NicRates(transfers(8, {}, {End("h5", "eth2"): 20})).findings({})
    assert finding.text.startswith("NIC eth2 of host h5 receives ")


def test_a_nic_whose_partners_were_all_slow_is_only_a_suspect():
    victim = End("h0", "eth0")
    partners = {target for source, target in paths_of(16) if source == victim}
    rates = NicRates(transfers(16, dict.fromkeys(partners, 10)))
    assert victim in rates.suspects()
    assert {End(each.host, each.nic) for each in rates.findings({})} == partners


@pytest.mark.parametrize(("speed", "severity"), [(0, "note"), (100, "fault")])
def test_of_two_hosts_neither_is_blamed(speed, severity):
    (finding,) = NicRates(transfers(2, {End("h1", "eth1"): 10})).findings(dict.fromkeys(NICS, speed))
    assert (finding.kind, finding.host, finding.nic, finding.severity) == ("rail_slow", "", "eth1", severity)
    assert named(NicRates(transfers(2, {End("h1", "eth1"): 0})).findings({})) == [("paths_fail", "", "")]


def test_a_rail_of_slower_links_is_no_fault():
    slow = {End(f"h{host}", "eth0"): 10 for host in range(4)}
    assert not list(NicRates(transfers(4, slow)).findings({"eth0": 10, "eth1": 100, "eth2": 100}))


@pytest.mark.parametrize(("rate", "kind"), [(20, "paths_slow"), (0, "paths_fail")])
def test_a_bad_path_between_healthy_nics_names_no_host(rate, kind):
    first, *rest = transfers(8)
    assert named(NicRates([first._replace(rate=rate), *rest]).findings({})) == [(kind, "", "")]


@pytest.mark.parametrize("rate", [0, 20])
def test_a_path_that_is_bad_once_and_then_passes_is_no_finding(rate):
    first, *rest = transfers(8)
    bad = first._replace(rate=rate)
    assert NicRates([bad, *rest]).bad_paths() == {frozenset(first[:2])}
    assert not list(NicRates([bad, *rest, first]).findings({}))


@pytest.mark.parametrize(("rate", "kind"), [(0, "wrong_mtu"), (20, "wrong_mtu"), (20, "link_slow")])
def test_a_nic_that_is_already_named_explains_its_bad_path(rate, kind):
    first, *rest = transfers(8)
    rates = NicRates([first._replace(rate=rate), *rest], [Finding(kind, "fault", "", *first.target)])
    assert not rates.bad_paths() and not list(rates.findings({}))


def test_a_slow_link_does_not_explain_a_dead_path():
    first, *rest = transfers(8)
    rates = NicRates([first._replace(rate=0), *rest], [Finding("link_slow", "fault", "", *first.target)])
    assert rates.bad_paths() == {frozenset(first[:2])}
    assert named(rates.findings({})) == [("paths_fail", "", "")]


def test_wrong_bits_are_a_fault_even_if_the_nic_passes_otherwise():
    good, end = transfers(8), End("h2", "eth1")
    spoilt = [each._replace(rate=0, failure=f"3 words {WRONG_BITS}") for each in good if each.source == end]
    assert named(NicRates(good + spoilt[:1]).findings({})) == [("wrong_bits", "", "")]
    assert named(NicRates(good + spoilt[:2]).findings({})) == [("wrong_bits", *end)]


def cabled(hosts, switch_of):
    subnets = {End(f"h{host}", nic): f"net-{nic}" for host in range(hosts) for nic in NICS}
    heard = {end: {} for end in subnets}
    for end, other in itertools.permutations(subnets, 2):
        if end.host != other.host and switch_of(end) == switch_of(other):
            heard[end][subnets[other]] = heard[end].get(subnets[other], 0) + 1
    return named(judge_cables(subnets, {end: counts for end, counts in heard.items() if counts}))


@pytest.mark.parametrize("hosts", [3, 4, 8])
def test_swapped_cables_are_named(hosts):
    swapped = {End("h1", "eth0"): "eth2", End("h1", "eth2"): "eth0"}
    assert cabled(hosts, lambda end: swapped.get(end, end.nic)) == [("miscabled", *end) for end in swapped]
    assert cabled(2, lambda end: swapped.get(end, end.nic)) == [("miscabled", "", end.nic) for end in swapped]


@pytest.mark.parametrize("switch_of", [lambda end: end.nic, lambda end: "one for all", lambda end: end])
def test_rails_one_switch_and_routed_ports_are_all_rightly_cabled(switch_of):
    assert cabled(8, switch_of) == []


def test_a_switch_port_with_a_small_mtu_is_named():
    def paths(arrived):
        return [Path(*ends, arrived(ends), 9000) for ends in paths_of(8)]

    port = End("h3", "eth1")
    assert named(judge_paths(paths(lambda ends: 1500 if port in ends else 9000))) == [("path_mtu", *port)]
    assert named(judge_paths(paths(lambda ends: 1500))) == [("path_mtu", "", "")]
    assert named(judge_paths(paths(lambda ends: 0 if port in ends else 9000))) == []


def test_equipment_that_differs_from_most_hosts_is_named():
    hosts = cluster(8)
    assert named(judge_equipment(hosts)) == []
    hosts[0].nics[1].mtu = 1500
    hosts[1].nics[2].is_down = True
    hosts[2].nics.pop(0)
    hosts[3].gpus.pop()
    hosts[4].no_rdma = "no device"
    hosts[5].driver, hosts[6].driver = "550", "560"
    assert named(judge_equipment(hosts)) == [
        ("drivers_differ", "", ""),
        ("gpu_missing", "h3", ""),
        ("link_down", "h1", "eth2"),
        ("nic_missing", "h2", ""),
        ("no_rdma", "h4", ""),
        ("wrong_mtu", "h0", "eth1"),
    ]


def test_spare_ports_and_the_mtus_of_two_hosts_name_no_host():
    hosts = cluster(2)
    hosts[0].nics[0].mtu = 1500
    for host in hosts:
        host.nics[2].is_down = True
    assert named(judge_equipment(hosts)) == [("wrong_mtu", "", "eth0")]


def test_of_two_hosts_the_one_that_has_less_is_named():
    hosts = cluster(2)
    hosts[0].gpus.pop()
    hosts[1].no_rdma = "no device"
    assert named(judge_equipment(hosts)) == [("gpu_missing", "h0", ""), ("no_rdma", "h1", "")]


def test_rdma_devices_that_no_host_can_use_are_noted():
    hosts = cluster()
    for host in hosts:
        host.no_rdma, host.has_rdma_devices = "too little locked memory", True
    (finding,) = judge_equipment(hosts)
    assert finding.severity == "note" and finding.text.endswith("too little locked memory")


def test_a_gpu_without_links_is_named_and_its_peers_are_not():
    hosts = cluster(gpus=3)
    for host in hosts:
        for gpu in host.gpus:
            gpu.rates |= {"peer": 100, "far_peer": 0 if host is hosts[1] else 100}
    assert len(list(slow_gpus(hosts, usual_rates(hosts)))) == 3
    hosts[1].gpus[2].rates["peer"] = 0
    assert [gpu for gpu, _ in slow_gpus(hosts, usual_rates(hosts))] == [hosts[1].gpus[2]]


def test_gpus_are_compared_by_model_and_their_links_by_place():
    hosts = cluster()
    for host in hosts:
        host.gpus[1].rates["to_host"] = 20  # on the far socket of every host
    hosts[0].gpus.append(Gpu("A100", "other", 80, rates={"arithmetic": 30}))
    assert not list(slow_gpus(hosts, usual_rates(hosts)))
    hosts[1].gpus[0].rates["to_host"] = 25
    hosts[2].gpus[1].rates["arithmetic"] = 70
    assert [finding.text for _, finding in slow_gpus(hosts, usual_rates(hosts))] == [
        "GPU pci0 of host h1 copies to the host at 50 % of its peers' rate",
        "GPU pci1 of host h2 computes at 70 % of its peers' rate",
    ]
