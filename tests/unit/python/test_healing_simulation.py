"""The real judges, leader and scheduling of probes, on a simulated network and clock under drawn faults.

THESEUS_TEST_SEEDS=FIRST-LAST runs other seeds than the sample; a seed always replays the same run.
"""

from __future__ import annotations

import math
import os
import pickle
import random
import types
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import numpy as np
import pytest
from unit.python.simulated_network import Fault, Network, Nic, Shape

from benchmarks.healing import scale_monitor
from theseus_py.agent.monitors.leader import Leader
from theseus_py.agent.monitors.messages import Directive, Report
from theseus_py.agent.peers.probe import PROBE_BYTES, PROBE_SECONDS, Measured, Path, Request, Turns, left_of
from theseus_py.healing.history import Counts
from theseus_py.healing.layout import Inventory, NicInfo
from theseus_py.healing.paths import KEPT_SECONDS
from theseus_py.healing.publish import Published
from theseus_py.healing.verdict import HostJudge, window_seconds

SEEDS = os.environ.get("THESEUS_TEST_SEEDS", "1-24").split("-")
ONCE_FAILED = (
    *(118, 226, 343, 383, 1044, 1107, 1117),
    *(37, 63, 306, 397, 1065, 1079, 1139, 2016, 2028, 2034, 2091, 2125, 5033, 5147, 5260, 5557, 5689, 5773),
    *(7027, 8004, 8014, 8022, 9076, 9127, 9310),
)
STILL_FAILING = (9263, 9289)
RATES = (5e6, 25e6, 125e6, 3e9, 50e9)  # bytes per second: 40 Mbit/s to 400 Gbit/s
AGENT_RATE = 6e8  # what an agent can send
SWITCH_SECONDS = 0.3  # from a mark to its plan
STALE_SECONDS = 2.0  # failover tries a path again after this long
# The windows of jobs of up to 16, of 40, and of 64 or more hosts. The cost of a run is its number of windows.
WINDOWS = (0.02, 0.05, 0.08, 0.08, 0.08)


def nic_id(nic: Nic) -> int:
    return (nic[0] * 7919 + nic[1] * 104729) % 100003 + (1 << 47)


class Job:
    """The agents of a job.

    `given`: its NICs are virtual. `rdma`: the kernel does not count the job's traffic, so probes do not see it.
    """

    def __init__(
        self, shape: Shape, rate: float, seed: int = 0, *, given: bool = False, rdma: bool = False, window: float = 0.08
    ) -> None:
        self.shape, self.rate, self.given, self._rdma, self.window = shape, rate, given, rdma, window
        self._reach = math.inf if given else AGENT_RATE / rate
        self.can_probe = self._reach > 1
        self._draw, self._noise = random.Random(seed), np.random.default_rng(seed)
        self._names = [str(host) for host in range(shape.hosts)]
        self.nics = {nic_id((h, r)): (h, r) for h in range(shape.hosts) for r in range(shape.rails)}
        infos = [
            [NicInfo(nic_id((h, r)), f"eth{r}", f"10.0.{h}.{r}", rate * given) for r in range(shape.rails)]
            for h in range(shape.hosts)
        ]
        self._inventories = [msgspec.json.encode(Inventory("", 1, True, tuple(own))).decode() for own in infos]
        self._judges = [HostJudge({nic.id: nic.rate for nic in own if given}) for own in infos]
        self._paths = [path for bundle in shape.bundles(healed=True) for path in bundle]
        self._ends = np.array([[nic_id(nic) for nic in path] for path in self._paths]).T
        self.leader = Leader(self._names, Published(), 0)
        self._turns = Turns()
        self._running: list[tuple[float, Request, tuple[Any, ...] | None]] = []
        self._rows: dict[str, dict[tuple[str, int], tuple[Any, ...]]] = {name: {} for name in self._names}
        self.now = 0.0
        self._planned: dict[Any, float] = {}
        self._switch_at = math.inf
        self._stale: dict[Any, float] = {}  # until when failover avoids paths that need not be avoided
        self._network = Network(shape, (), {})
        self._all_faults: set[Fault] = set()
        self._were_faulty: dict[Nic, set[int]] = {}  # with the directions, since the NIC was last unmarked
        self.ever_marked: set[Nic] = set()
        self.unroutable: Counter[Any] = Counter()  # probes, by path
        self.trace: list[tuple[float, str]] = []
        self.set_faults(())

    @property
    def marked(self) -> dict[Nic, float]:
        return {} if self.leader.monitor is None else self.leader.monitor.marked

    @property
    def named(self) -> dict[Nic, str]:
        return {self.nics[each["id"]]: each["direction"] for each in self.leader.directive.slow}

    @property
    def planned(self) -> dict[Nic, float]:
        health = np.ones((1, 1)) if self.leader.monitor is None else self.leader.monitor.planned
        return {(host, rail): float(health[host, rail]) for host, rail in np.argwhere(health < 1).tolist()}

    @property
    def speed(self) -> float:
        """Returns the rate at which the job's hosts send, as a fraction of the healthy one."""
        networks = self._network, Network(self.shape, (), {})
        now, healthy = (sum(seen.moved for seen in each.flows.values()) for each in networks)
        return now / healthy

    @property
    def causes(self) -> list[tuple[str, tuple[Any, ...]]]:
        """Returns the kind of each cause that the hosts are told of, with its NICs or its groups of hosts."""
        found = []
        for each in self.leader.directive.causes:
            sides = tuple(tuple(int(place["host"]) for place in side) for side in each["sides"])
            found.append((each["kind"], sides or tuple(self.nics[nic["id"]] for nic in each["nics"])))
        return found

    @property
    def is_slowed(self) -> bool:
        """Whether the faults would make the job's usual plan at least twice as slow."""
        healthy, faulty = (Network(self.shape._replace(failover=False), its, {}) for its in ((), self.faults))
        return (
            max(seen.moved for seen in faulty.flows.values()) <= max(seen.moved for seen in healthy.flows.values()) / 2
        )

    @property
    def is_calm(self) -> bool:
        return not (self.planned or self.named or self.causes)

    def set_faults(self, faults: Sequence[Fault]) -> None:
        self.faults, bad = tuple(faults), self._network.bad
        self._all_faults.update(faults)
        self._stale = {path: until for path, until in self._stale.items() if until > self.now}
        self._stale |= dict.fromkeys(bad - Network(self.shape, faults, self._planned).bad, self.now + STALE_SECONDS)
        self._network = Network(self.shape, self.faults, self._planned, self._stale)
        self._seen = np.array([self._network.flows.get(path, (0, 0, 0)) for path in self._paths], dtype=float).T
        self.trace.append((round(self.now, 2), f"faults {self.faults}, plan for {self._planned}"))

    def change_leader(self, *, is_restarted: bool) -> None:
        """The new leader has the published map, and the last directive unless its agent has just restarted."""
        slow_nics = {nic_id(nic): left for nic, left in self.planned.items()}
        usual = self.leader.monitor.usual
        published: Any = types.SimpleNamespace(slow_nics=slow_nics, capacity=usual, healing=1, defined={"nic_health"})
        last = self.leader.directive
        self.leader = Leader(self._names, published, last.session + 1000, Directive() if is_restarted else last)
        self.trace.append((round(self.now, 2), f"new leader, restarted {is_restarted}"))
        self._step()

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Returns whether `until` came true. No healthy part may be named meanwhile."""
        end = self.now + seconds
        while self.now < end and not until():
            self._step()
            self._check_nics()
            self._check_causes()
        return bool(until())

    def _check_nics(self) -> None:
        self._were_faulty = {nic: ways for nic, ways in self._were_faulty.items() if nic in self.marked}
        for fault in (each for each in self.faults if each.kind == "nic"):
            self._were_faulty.setdefault(fault.where, set()).update(fault.ways if fault.left else (0, 1))
        for nic, direction in self.named.items():
            ways = {"send": {0}, "receive": {1}, "both": {0, 1}}[direction]
            faulty = self._were_faulty.get(nic, set())
            is_true = ways <= faulty if len(self._all_faults) == 1 else ways & faulty or self._is_cut_off(nic, ways)
            assert is_true, self.story(f"the healthy {nic} is named")

    def _is_cut_off(self, nic: Nic, ways: set[int]) -> bool:
        """Whether several faults of the network slow a NIC's paths to three hosts, or to all, as its fault would."""
        network = [fault for fault in self._all_faults if fault.kind in ("path", "trunk")]
        paths = [path for bundle in self.shape._replace(ring=False).bundles() for path in bundle]
        slow = ([p for p in paths if p[way] == nic and any(fault.links(p) for fault in network)] for way in ways)
        return len(network) > 1 and any(len(each) >= min(3, self.shape.hosts - 1) for each in slow)

    def _check_causes(self) -> None:
        network = [fault for fault in self._all_faults if fault.kind in ("path", "trunk")]
        for kind, parts in self.causes:
            if kind == "path":
                is_true = any(fault.links(parts) for fault in network)
            elif kind == "trunk":
                across = [path for path in self._paths if {path[0][0] in side for side in parts} == {True, False}]
                is_true = any(fault.links(path) for fault in network for path in across)
                if len(network) == 1:
                    is_true = network[0].kind == "trunk" and all(
                        len({host in network[0].where for host in side}) == 1 for side in parts
                    )
            elif kind == "rank":
                is_true = any(its.kind == kind and its.where in parts[0] for its in self._all_faults)
            else:
                is_true = any(self._is_among(fault, kind, parts) for fault in self._all_faults)
            assert is_true, self.story(f"the healthy {kind} {parts} is named")

    def _is_among(self, fault: Fault, kind: str, nics: Sequence[Nic]) -> bool:
        """Whether a fault is one of those that a cause of the kind `host` or `unsure` allows."""
        if fault.kind == "nic":
            return fault.where in nics
        if fault.kind == "rank":
            return fault.where in {host for host, _ in nics}
        if kind == "host":
            return any(self._is_cut_off(nic, {0, 1}) for nic in nics)
        return any(fault.links(path) for path in self._paths if not set(nics).isdisjoint(path))

    def story(self, what: str) -> str:
        speed = f"{self.rate:g} B/s, window {self.window}, can probe {self.can_probe}, rdma {self._rdma}"
        return "\n".join((f"{what}: {self.shape}, {speed}", *map(str, self.trace)))

    def _step(self) -> None:
        directive = self.leader.directive
        window = max(self.window, directive.window or window_seconds(self.shape.hosts))
        self.now += window
        if self.now >= self._switch_at:
            self._planned, self._switch_at = self.planned, math.inf
            self.set_faults(self.faults)
        elif any(until <= self.now for until in self._stale.values()):
            self.set_faults(self.faults)
        self._end_probes()
        moved = self._seen[0] * self.rate * window * self._noise.lognormal(-0.01, 0.15, len(self._paths))
        columns = *self._ends, moved, self._seen[1] * window, self._seen[2] > 0
        payloads, count = {}, len(self._paths) // self.shape.hosts
        for host, (name, judge) in enumerate(zip(self._names, self._judges, strict=True)):
            own = Counts(*(column[host * count : (host + 1) * count] for column in columns), window)
            verdict = judge.step(own, directive.guidance)
            report = Report(directive.session, self._inventories[host], verdict, tuple(self._rows[name].values()))
            payloads[name] = msgspec.msgpack.encode(report)
        before = self.named, self.causes
        if self.leader.step(self.now, payloads):
            self._switch_at = min(self._switch_at, self.now + SWITCH_SECONDS)
            self.ever_marked |= self.marked.keys()
            self.trace.append((round(self.now, 2), f"marked {self.marked}, to plan for {self.planned}"))
        if before != (self.named, self.causes):
            self.trace.append((round(self.now, 2), f"named {self.named}, causes {self.causes}"))
        for flow, request in self.leader.wanted_probes().items():
            if self._turns.take(request, self.now):
                self.leader.probe_begun(flow, request)
                self._begin_probe(request)

    def _begin_probe(self, request: Request) -> None:
        (probe, others, seconds), *references = map(self._measure, request.paths)
        left = left_of(probe, references[0][0] if references else None)
        end = self.now + seconds + sum(each[2] for each in references)
        row = None if left is None else (request.dst, request.rail, *left, round(end * 1e9), *others)
        self._running.append((end, request, row))
        if os.environ.get("THESEUS_TEST_SEEDS"):
            ends = " > ".join(address[5:] for address in request.paths[0])
            parts = [round(each / self.rate, 3) for each in (probe.rate, *others)]
            self.trace.append((round(self.now, 2), f"probe {ends}: {parts if left else 'discarded'}"))

    def _measure(self, path: Path) -> tuple[Measured, list[float], float]:
        source, destination = (tuple(map(int, address.split(".")[2:])) for address in path)
        if not self.shape.has_route((source, destination)):
            self.unroutable[source, destination] += 1
        share = self._draw.choice((0.15, 0.5, 1.0))
        rate, *others = self._network.probe((source, destination), self._reach, share)
        # An agent that is short of CPU time measures too little.
        rate *= self.rate * (
            self._draw.uniform(0.3, 0.8) if self._draw.random() < 0.05 else self._draw.uniform(0.92, 1)
        )
        others = [0.0 if self._rdma else each * self.rate for each in others]
        return Measured(rate, max(others)), others, min(PROBE_SECONDS, PROBE_BYTES / rate if rate else math.inf)

    def _end_probes(self) -> None:
        for _, request, row in (each for each in self._running if each[0] <= self.now):
            self._turns.done(request)
            if row is not None:
                self._rows[request.src][row[:2]] = row
        self._running = [each for each in self._running if each[0] > self.now]


def draw_fault(draw: random.Random, shape: Shape) -> Fault:
    kind = draw.choice(("nic", "nic", "nic", "nic", "path", "trunk", "rank"))
    left, ways = draw.choice((0.0, 0.0, 0.01, 0.1, 0.3, 0.5)), draw.choice(((0, 1), (0, 1), (0,), (1,)))
    if kind == "path":
        return Fault(kind, draw.choice(draw.choice(shape.bundles())), left, ways)
    if kind == "trunk" and shape.hosts >= 4:  # behind a host's own switch, the trunk is part of the host's link
        first, size = draw.randrange(shape.hosts), draw.randint(2, shape.hosts - 2)
        side = frozenset((first + step) % shape.hosts for step in range(size))
        return Fault(kind, side, draw.choice((0.1, 0.25, 0.5)) * shape.rails, ways)
    if kind == "rank":
        return Fault(kind, draw.randrange(shape.hosts), left)
    return Fault("nic", (draw.randrange(shape.hosts), draw.randrange(shape.rails)), left, ways)


def simulate(seed: int, *, changes_leader: bool = False) -> Job:
    draw = random.Random(seed)
    flags = (draw.random() < part for part in (0.5, 0.3, 0.3, 0.7, 0.7))
    shape = Shape(draw.choice((2, 3, 4, 4, 5, 6)), draw.choice((2, 2, 3, 4)), *flags)
    rate, given = draw.choice(RATES), draw.random() < 0.2
    rdma = rate > AGENT_RATE and not given and draw.random() < 0.7
    job = Job(shape, rate, seed, given=given, rdma=rdma, window=draw.choice(WINDOWS))
    warm_up(job)
    faults = [draw_fault(draw, shape) for _ in range(draw.choice((1, 1, 1, 2, 3, 4)))]
    if len(faults) == 1:
        check_lone_fault(job, faults[0])
    else:
        for count in range(len(faults)):
            job.set_faults(faults[: count + 1])
            job.run(draw.choice((0.0, 0.0, 0.5, 2.0)))
        job.run(5.0)
        job.set_faults(draw.sample(faults, len(faults) - 1))
        job.run(3.0)
    if changes_leader:
        job.change_leader(is_restarted=draw.random() < 0.5)
        job.run(3.0)
    check_recovery(job)
    return job


def warm_up(job: Job) -> None:
    assert job.run(10.0, lambda: job.leader.monitor and (job.given or job.leader.monitor.usual)), job.story("no speed")
    assert job.is_calm


def check_recovery(job: Job) -> None:
    job.set_faults(())
    # Where probes cannot fill a NIC, only trials in plans bring it back, and these back off.
    assert job.run(20.0 if job.can_probe else 60.0, lambda: job.is_calm), job.story("a mark stays")


def check_lone_fault(job: Job, fault: Fault) -> None:
    """The monitor must find a fault that slows the job, and be certain of it if measurements can tell."""
    shape, limit = job.shape, 12.0 + 100 * job.window
    job.set_faults([fault])
    # It takes a third NIC to tell the two ends of a path apart: by a probe, or by the job's own flows.
    has_third = shape.hosts > 2 or not shape.isolated
    by_flows = shape.hosts > 2 and not shape.ring

    def is_unsure(*nics: Nic) -> bool:
        return any(kind == "unsure" and set(nics) & set(parts) for kind, parts in job.causes)

    if fault.kind == "nic":
        nic = fault.where
        assert job.run(limit, lambda: nic in job.marked), job.story("the slow NIC is not marked")
        if has_third and (job.can_probe or fault.left == 0 or by_flows):
            assert job.run(limit, lambda: nic in job.named), job.story("the slow NIC is not named")
        else:
            assert job.run(limit, lambda: nic in job.named or is_unsure(nic)), job.story("the slow NIC is not listed")
        if nic in job.named and job.can_probe and len(fault.ways) == 2:
            assert job.run(limit, lambda: job.named.get(nic) == "both"), job.story("a direction is not named")
    elif not job.is_slowed:
        job.run(3.0)
    elif fault.kind == "path":
        by_probes = has_third and job.can_probe
        is_found = job.run(
            limit, lambda: ("path", fault.where) in job.causes or (not by_probes and is_unsure(*fault.where))
        )
        assert is_found, job.story("the slow path is not found")
        assert job.run(limit, lambda: job.speed > 0.45), job.story("the slow path is not avoided")
    elif job.can_probe and has_third:
        # If most NICs are slow, they are taken for a machine that is short of CPU time.
        is_found = job.run(limit, lambda: any(kind == fault.kind for kind, _ in job.causes))
        assert is_found or not (shape.ring and shape.hosts > 3), job.story(f"the slow {fault.kind} is not found")
        assert job.run(limit, lambda: not job.marked), job.story("a healthy NIC stays marked")
    else:
        job.run(6.0)
    job.run(1.0)


@pytest.mark.parametrize("seed", range(int(SEEDS[0]), int(SEEDS[-1]) + 1))
@pytest.mark.slow
def test_blame_is_right_and_is_undone(seed: int) -> None:
    simulate(seed, changes_leader=seed % 3 == 0)


@pytest.mark.sample(7)
@pytest.mark.parametrize("seed", ONCE_FAILED)
@pytest.mark.slow
def test_seeds_that_once_failed(seed: int) -> None:
    simulate(seed, changes_leader=seed % 3 == 0)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="the monitor blames a healthy part")
@pytest.mark.parametrize("seed", STILL_FAILING)
def test_seeds_that_still_fail(seed: int) -> None:
    simulate(seed, changes_leader=seed % 3 == 0)


@pytest.mark.parametrize("hosts", [2, 3])
def test_a_host_is_told_from_its_only_partner_or_both_are_listed(hosts: int) -> None:
    job = Job(Shape(hosts, 2, True, False, False, False), 125e6)
    warm_up(job)
    job.set_faults([Fault("nic", (1, 1), 0.1), Fault("nic", (1, 0), 0.3)])
    job.run(15.0)
    if hosts == 2:
        assert job.causes == [("unsure", ((0, 0), (0, 1), (1, 0), (1, 1)))], job.story("the cause is wrong")
    else:
        assert (1, 1) in job.named or ("host", ((1, 0), (1, 1))) in job.causes, job.story("the cause is wrong")


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(
    ("shape", "fault", "named"),
    [
        (Shape(2, 2, True, True, False, True), Fault("nic", (1, 1), 0.1), {}),
        (Shape(4, 2, False, False, False, True), Fault("nic", (1, 1), 0.3, (0,)), {(1, 1): "send"}),
        (Shape(4, 4, True, False, False, True, direct=False), Fault("path", ((1, 2), (2, 2)), 0.25), {}),
    ],
)
def test_a_new_leader_names_only_what_was_proven(
    shape: Shape, fault: Fault, named: dict[Nic, str], is_restarted: bool
) -> None:
    job = Job(shape, 125e6)
    warm_up(job)
    job.set_faults([fault])
    assert job.run(20.0, lambda: job.planned and job.named == named and job.now > 10), job.story("it is not found")
    planned = job.planned
    job.change_leader(is_restarted=is_restarted)
    assert job.planned == planned and job.named == ({} if is_restarted else named)
    job.run(3.0)
    assert job.run(20.0, lambda: job.named == named), job.story("it is not proven again")


@pytest.mark.parametrize("left", [0.0, 0.3])
def test_a_switch_is_not_taken_for_cables(left: float) -> None:
    job = Job(Shape(4, 2, True, False, False, False, cabled=True, switched=True), 125e6)
    warm_up(job)
    job.set_faults([Fault("nic", (1, 1), left)])
    assert job.run(15.0, lambda: job.named == {(1, 1): "both"}), job.story("the slow NIC is not named")
    assert job.ever_marked == {(1, 1)}, job.story("its peer is marked")
    check_recovery(job)


@pytest.mark.parametrize("seed", range(int(SEEDS[0]), int(SEEDS[-1]) + 1, 3))
@pytest.mark.slow
def test_plans_leave_out_a_slow_cable_until_it_recovers(seed: int) -> None:
    simulate_cables(seed)


@pytest.mark.slow
def test_a_nic_of_a_large_job_is_marked_although_no_probe_answers() -> None:
    scale_monitor.step_seconds(24, 3)  # raises if it is not


@pytest.mark.slow
def test_a_seed_replays() -> None:
    assert simulate(3).trace == simulate(3).trace


@pytest.mark.slow
def test_the_monitor_does_not_grow_with_the_number_of_faults() -> None:
    job, sizes = Job(Shape(3, 2, False, False, False, True), 125e6, given=True), []
    warm_up(job)
    for _ in range(4):
        for fault in (Fault("nic", (1, 1), 0.0), Fault("path", ((0, 0), (2, 0)), 0.01)):
            job.set_faults([fault])
            assert job.run(20.0, lambda: job.named or "path" in dict(job.causes)), job.story("it is not found")
            check_recovery(job)
        job.run(KEPT_SECONDS + 1)
        sizes.append(len(pickle.dumps(job.leader.monitor)))
    assert sizes[-1] <= 1.02 * sizes[1], sizes


def simulate_cables(seed: int) -> None:
    draw = random.Random(seed)
    shape = Shape(draw.choice((3, 4, 8)), 2, True, True, False, draw.random() < 0.7, cabled=True)
    rate = draw.choice(RATES)
    job = Job(shape, rate, seed, rdma=rate > AGENT_RATE)
    if draw.random() < 0.7 or not shape.failover:  # else the job cannot start
        warm_up(job)
    nic = draw.randrange(shape.hosts), draw.randrange(2)
    cable = tuple(sorted((nic, shape.other_end(nic))))
    job.set_faults([Fault("nic", nic, draw.choice((0.0, 0.0, 0.01, 0.3)), draw.choice(((0, 1), (0,), (1,))))])
    assert job.run(10.0, lambda: job.causes == [("unsure", cable)] and job.speed > 0.6), job.story("it is not left out")
    assert not job.run(4.0, lambda: job.named or job.ever_marked - set(cable)), job.story("the blame is wrong")
    assert not job.can_probe or job.speed > 0.6, job.story("it is used again")
    check_recovery(job)
    # Only the test for a switch may lack a route: from each end to one third NIC, and seldom.
    sources = [source for source, _ in job.unroutable]
    assert len(set(sources)) == len(sources), job.story("probes have no route")
    assert max(job.unroutable.values(), default=0) <= 1 + job.now / KEPT_SECONDS, job.story("probes have no route")


@pytest.mark.parametrize(("failover", "left", "is_spared"), [(True, 0, False), (True, 0.25, True), (False, 0, True)])
def test_plans_spare_the_source_of_a_slow_path_that_failover_does_not_avoid(
    failover: bool, left: float, is_spared: bool
) -> None:
    path = (1, 2), (2, 2)
    job = Job(Shape(4, 4, True, False, False, failover, direct=False), 125e6)
    warm_up(job)
    job.set_faults([Fault("path", path, left)])
    assert job.run(20.0, lambda: ("path", path) in job.causes and job.speed > 0.7), job.story("it is not avoided")
    job.run(3.0)
    assert not job.marked and list(job.planned) == [path[0]] * is_spared, job.story("the plan is wrong")
    check_recovery(job)


def test_probes_of_nics_in_use_keep_to_their_budget(monkeypatch) -> None:
    job = Job(Shape(3, 3, False, False, False, True), 5e6)
    warm_up(job)
    job.set_faults([Fault("nic", (host, 0), 0.3) for host in range(3)])
    monkeypatch.setattr(job.leader.monitor, "_wanted_probes", lambda *_: {((0, 0), (1, 0))})  # a question stays open
    job.run(80.0)  # uses up what was saved
    rates, finish = [], job.leader._budget.finish
    monkeypatch.setattr(job.leader._budget, "finish", lambda *probe: (rates.append(probe[2]), finish(*probe)))
    job.run(40.0)
    assert 0 < sum(rates) * PROBE_SECONDS <= 0.05 * 40 * 0.3 * job.rate, "at most 5 % of what the NIC carries"
    monkeypatch.undo()
    check_recovery(job)


def test_marks_on_an_evenly_slow_network_lead_to_no_plan() -> None:
    job = Job(Shape(3, 3, False, False, False, True), 5e6)
    warm_up(job)
    job.set_faults([Fault("nic", (host, rail), 0.2) for host in range(3) for rail in range(3)])
    job.run(4.0)
    job.leader.monitor.marked[0, 0] = 0.125  # as after a stall that the sudden change has caused
    assert not job.planned
