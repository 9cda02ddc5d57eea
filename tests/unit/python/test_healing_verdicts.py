"""Hosts judge their own flows and the leader hears verdicts, through the messages that agents exchange."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np
import pytest

from theseus_py.agent.monitors.leader import Leader
from theseus_py.agent.monitors.messages import Directive, Report
from theseus_py.agent.peers.probe import Path, Request
from theseus_py.healing.blame import Nic, ends_of
from theseus_py.healing.history import Counts
from theseus_py.healing.layout import Inventory, NicInfo, inventory_of
from theseus_py.healing.publish import Published
from theseus_py.healing.verdict import FLOW_COLUMNS, HostJudge, Verdict

RATE = 25e6
WINDOW = 0.02
Speeds = dict[tuple[Nic, Nic], float]  # of backlogged flows, as fractions of RATE
Prober = Callable[[Nic, Nic], tuple[float, float, float]]  # the rate, and the other traffic at both ends


def nic_id(nic: Nic) -> int:
    return (nic[0] * 7919 + nic[1] * 104729) % 1000003 + (1 << 47)  # in no useful order


def info(nic: Nic, rate: float = RATE) -> NicInfo:
    return NicInfo(nic_id(nic), f"eth{nic[1]}", f"10.{nic[1]}.0.{nic[0]}", rate)


def real(speeds: dict[Nic, float]) -> Prober:
    return lambda source, destination: (min(speeds.get(source, 1.0), speeds.get(destination, 1.0)), 0.0, 0.0)


class Job:
    """Hosts with so many NICs each, their judges, and the leader."""

    def __init__(
        self, nics: list[int], *, shared: bool = True, published: Published | None = None, rate: float = RATE
    ) -> None:
        """`rate`: what the NICs say of their speed; 0: nothing."""
        self.backlog = 1.0  # the part of the time in which flows wait
        self.reference = RATE  # what a reference probe measures
        self.names = [f"h{host}" for host in range(len(nics))]
        own = [tuple(info((host, rail), rate) for rail in range(count)) for host, count in enumerate(nics)]
        self.inventories = [msgspec.json.encode(Inventory("", 1, shared, each)).decode() for each in own]
        self.judges = [HostJudge({nic.id: rate for nic in each} if rate else None) for each in own]
        self.flows: list[dict[tuple[Nic, Nic], None]] = [{} for _ in nics]
        self.leader = Leader(self.names, published or Published(), 0)
        self.now = 0.0
        self.verdicts: list[Verdict] = []
        self.requests: set[Request] = set()

    def run(self, seconds: float, speeds: Speeds, prober: Prober | None = None) -> dict[Nic, float]:
        """Returns the NICs that are marked at the end."""
        for flow in speeds:
            self.flows[flow[0][0]][flow] = None
        counts = [self._counts(list(flows), speeds) for flows in self.flows]
        for _ in range(round(seconds / WINDOW)):
            self.now += WINDOW
            probes: dict[str, list[Any]] = {name: [] for name in self.names}
            for flow, request in self.leader.wanted_probes().items() if prober else ():
                self.requests.add(request)
                self.leader.probe_begun(flow, request)
                rate, *others = (RATE * each for each in prober(*ends_of(flow)))
                reference = None if request.reference is None else self.reference
                row = request.dst, request.rail, rate, reference, round(self.now * 1e9), *others, reference or 0.0
                probes[request.src].append(row)
            directive = self.leader.directive
            self.verdicts = [
                judge.step(own, directive.guidance) for judge, own in zip(self.judges, counts, strict=True)
            ]
            reports = {
                name: Report(directive.session, inventory, verdict, tuple(probes[name]))
                for name, inventory, verdict in zip(self.names, self.inventories, self.verdicts, strict=True)
            }
            self.leader.step(self.now, {name: msgspec.msgpack.encode(each) for name, each in reports.items()})
        return self.leader.monitor.marked

    def _counts(self, flows: list[tuple[Nic, Nic]], speeds: Speeds) -> Counts:
        src, dst = (np.array([nic_id(flow[end]) for flow in flows], dtype=np.int64) for end in range(2))
        waited = np.array([WINDOW * (flow in speeds) for flow in flows])
        moved = np.array([RATE * WINDOW * speeds.get(flow, 0.0) for flow in flows])
        return Counts(
            src, dst, self.backlog * moved, self.backlog * waited, np.zeros(len(flows), dtype=np.bool_), WINDOW
        )


def all_pairs(hosts: int, rails: int, slow: Callable[[Nic, Nic], float] = lambda *_: 1.0) -> Speeds:
    pairs = itertools.permutations(range(hosts), 2)
    flows = [((src, rail), (dst, rail)) for src, dst in pairs for rail in range(rails)]
    return {flow: slow(*flow) / (hosts - 1) for flow in flows}


def test_a_verdict_has_a_few_flows_however_many_hosts_there_are() -> None:
    job = Job([2] * 24)
    assert job.run(0.1, all_pairs(24, 2)) == {}
    assert not any(table for verdict in job.verdicts for table in verdict.flows)
    slow = all_pairs(24, 2, lambda *ends: 0.1 if (5, 1) in ends else 1.0)
    assert job.run(0.3, slow, real({(5, 1): 0.1})) == {(5, 1): 6 / 64}
    rows = max(len(verdict.flows[0]) for verdict in job.verdicts) // (8 * FLOW_COLUMNS)
    assert 0 < rows <= 4 + len(job.leader.directive.guidance.watched) < 23


def test_a_destination_that_other_senders_fill_is_not_blamed() -> None:
    """Host 1 has no reason to report its flow to host 2, until the leader asks. No probe helps here."""
    speeds = {((0, 0), (2, 0)): 0.4, ((1, 0), (2, 0)): 0.6, ((1, 0), (3, 0)): 0.4}
    assert Job([2] * 4).run(3.0, speeds) == {}
    del speeds[(1, 0), (2, 0)], speeds[(1, 0), (3, 0)]
    assert set(Job([2] * 4).run(3.0, speeds)) == {(0, 0), (2, 0)}


@pytest.mark.parametrize("left", [0.5, 0.1, 0.0])
def test_flows_across_rails_and_unequal_hosts(left: float) -> None:
    """A ring over ranks with their own NICs, in which most NICs are idle."""
    job = Job([4, 2, 3], shared=False)
    ring = {((0, 3), (1, 1)): left, ((1, 1), (2, 0)): left, ((2, 2), (0, 0)): 1.0}
    marked = job.run(1.0, ring, real({(1, 1): left}))
    assert set(marked) == {(1, 1)} and left - 1 / 16 <= marked[1, 1] <= left
    (slow,) = job.leader.directive.slow
    assert (slow["host"], slow["nic"], slow["id"], slow["avoidable"]) == ("h1", "eth1", nic_id((1, 1)), True)
    assert not job.leader.cluster.suits_linear_program and job.leader.cluster.nics[1][2:] == (0, 0)


@pytest.mark.slow
def test_probes_across_rails_find_which_end_of_one_pair_is_slow() -> None:
    job = Job([2, 2], shared=False)
    pair = {((0, 1), (1, 1)): 0.1, ((1, 1), (0, 1)): 0.1}
    assert set(job.run(3.0, pair, real({(1, 1): 0.1}))) == {(1, 1)}
    assert job.run(3.0, dict.fromkeys(pair, 0.05), real({(1, 1): 0.05})) == {(1, 1): 3 / 64}
    assert Request("h1", "h0", 1, None, (Path("10.1.0.1", "10.0.0.0"),)) in job.requests
    for request in job.requests:
        assert Request.decode(request.src, request.encode()) == request


@pytest.mark.parametrize("shared", [True, False])
@pytest.mark.parametrize("symptom", ["stopped", "stopped at the last rail", "starved"])
@pytest.mark.slow
def test_a_slow_rank_is_not_taken_for_a_slow_nic(symptom: str, shared: bool) -> None:
    """The same flows mark NICs if the probes are slow too."""
    flows = all_pairs(4, 2)
    speeds = {
        "stopped": {flow: 0.0 for flow in flows if flow[1][0] == 1},
        "stopped at the last rail": {flow: 0.0 for flow in flows if flow[1] == (1, 0)},
        "starved": all_pairs(4, 2, lambda source, _: 0.1 if source[0] == 1 else 1.0),
    }[symptom]
    assert Job([2] * 4, shared=shared).run(3.0, speeds, real({})) == {}
    assert (1, 0) in Job([2] * 4, shared=shared).run(0.5, speeds, real({(1, 0): 0.05, (1, 1): 0.05}))


@pytest.mark.parametrize(("probe", "is_slow"), [((0.02, 0.49, 0.47), True), ((0.35, 0.2, 0.6), False)])
def test_a_probe_beside_the_jobs_traffic_is_judged_by_what_the_partner_had_to_spare(
    probe: tuple[float, float, float], is_slow: bool
) -> None:
    slow = all_pairs(4, 2, lambda source, _: 0.2 if source == (1, 0) else 1.0)
    assert Job([2] * 4).run(0.5, slow, lambda *_: probe) == ({(1, 0): 7 / 16} if is_slow else {})


@pytest.mark.parametrize("lasting", [WINDOW, 0.3])
@pytest.mark.slow
def test_a_nic_returns_although_short_flows_seem_faster_than_any_probe(lasting: float) -> None:
    job, bursts = Job([3] * 4, rate=0), all_pairs(4, 3, lambda *_: 1.6)
    job.run(lasting, bursts, real({}))
    job.backlog = 0.5
    job.run(1.0, bursts, real({}))
    slow = all_pairs(4, 3, lambda *ends: 0.1 if (2, 1) in ends else 1.6)
    assert set(job.run(3.0, slow, real({(2, 1): 0.1}))) == {(2, 1)}
    unused = {flow: speed for flow, speed in bursts.items() if (2, 1) not in flow}
    assert job.run(4.0, unused, real({})) == {}


@pytest.mark.slow
def test_a_nic_returns_although_a_busy_partner_holds_its_probes_back() -> None:
    job = Job([2] * 3)
    assert job.run(0.3, all_pairs(3, 2, lambda *ends: 0.1 if (1, 0) in ends else 1.0), real({(1, 0): 0.1}))
    healed = {flow: 1.0 if flow[0][1] == 0 else 0.5 for flow in all_pairs(3, 2) if (1, 0) not in flow}

    def sharing(rate: float) -> Prober:
        return lambda source, _: (rate, 0.0, 0.7) if source == (1, 0) else (rate, 0.7, 0.0)

    assert set(job.run(4.0, healed, sharing(0.1))) == {(1, 0)}
    assert job.run(2.2, healed, sharing(0.3)) == {}


@pytest.mark.slow
@pytest.mark.parametrize(("own", "partners"), [(0.0, 0.0), (0.0, 0.15), (0.12, 0.0)])
def test_a_low_reference_does_not_make_a_nic_at_a_half_seem_faster(own: float, partners: float) -> None:
    job = Job([3] * 4, rate=0)
    job.backlog = 0.5
    job.run(1.0, all_pairs(4, 3, lambda *_: 3.0), real({}))
    slow = all_pairs(4, 3, lambda *ends: 0.5 if (2, 1) in ends else 3.0)
    assert set(job.run(3.0, slow, real({(2, 1): 0.5}))) == {(2, 1)}
    unused = {flow: speed for flow, speed in slow.items() if (2, 1) not in flow}
    job.reference = 0.72 * RATE

    def prober(source: Nic, destination: Nic) -> tuple[float, float, float]:
        rate, *_ = real({(2, 1): 0.5})(source, destination)
        return (rate, own, partners) if source == (2, 1) else (rate, partners, own)

    seen = [job.run(0.2, unused, prober).get((2, 1), 1.0) for _ in range(20)]
    assert max(seen) <= 0.5 + own
    # An agent that is short of CPU time gets no more through a NIC that has recovered.
    assert job.run(8.0, unused, lambda *_: (0.72, 0.0, 0.0)) == {}


def test_a_reference_that_a_starved_agent_has_read_at_once_confirms_no_suspicion() -> None:
    job = Job([3] * 4, rate=0)
    job.backlog, job.reference = 0.6, 100 * RATE
    assert job.run(0.6, all_pairs(4, 3, lambda *ends: 0.1 if (2, 1) in ends else 1.0), real({})) == {}
    assert any(request.reference is not None for request in job.requests)


def test_a_new_leader_finds_the_slow_nics_by_id_and_says_where_no_plan_helps() -> None:
    published = Published(health={0: 0.25, 1: 0.5}, ids={0: nic_id((1, 0)), 1: 12345})
    job = Job([2, 1], published=published)
    assert job.run(0.1, {}) == {(1, 0): 0.25}
    assert not job.leader.directive.slow  # the map does not say which NICs were proven slow
    last = Directive(slow=({"id": nic_id((1, 0)), "direction": "both"}, {"id": 12345}))
    job.leader = Leader(job.names, published, 10, last)
    assert job.run(0.1, {}) == {(1, 0): 0.25}
    assert [each["avoidable"] for each in job.leader.directive.slow] == [False]


def test_malformed_reports_change_nothing() -> None:
    job = Job([2, 2])
    job.run(0.1, all_pairs(2, 2))
    session = job.leader.directive.session
    strange = np.array([[nic_id((0, 0)), 99, 0, 1, 0, 0], [nic_id((0, 0)), nic_id((1, 0)), np.nan, 1, 0, 0]]).tobytes()
    verdicts = [Verdict(0, 0, (b"abc",) * 4, (strange,) * 4), Verdict(0, 0, (), ())]
    reports = [
        b"",
        b"\xc1",
        *map(msgspec.msgpack.encode, ({}, ["x"], *(Report(session, "[", each) for each in verdicts))),
    ]
    for step, report in enumerate(reports * 5):
        assert not job.leader.step(job.now + step, {"h0": report, "no member": report})


def test_the_order_of_a_hosts_nics_does_not_depend_on_its_ranks() -> None:
    nics = [info((0, rail)) for rail in (10, 2, 0)]
    assert inventory_of("a", [nics, nics, []]) == Inventory("a", 3, True, tuple(nics))
    for ranks in itertools.permutations([[nic] for nic in nics]):
        assert inventory_of("a", ranks) == Inventory("a", 3, False, tuple(reversed(nics)))
