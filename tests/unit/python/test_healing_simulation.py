"""The monitor under drawn faults, in a simulated job that never computes.

THESEUS_TEST_SEEDS=FIRST-LAST runs other seeds than the sample; a seed always replays the same run.
"""

from __future__ import annotations

import os
import pickle
import random

import numpy as np
import pytest
from unit.python.simulated_job import AGENT_RATE, WINDOWS, Job
from unit.python.simulated_network import Fault, Nic, Shape

from benchmarks.healing import scale_monitor
from theseus_py.agent.peers.probe import PROBE_SECONDS
from theseus_py.healing.causes import Cause
from theseus_py.healing.conclusions import Conclusions
from theseus_py.healing.paths import KEPT_SECONDS, Paths, Probe
from theseus_py.healing.slow_paths import SlowPaths

SEEDS = os.environ.get("THESEUS_TEST_SEEDS", "1-24").split("-")
ONCE_FAILED = (
    *(118, 226, 343, 383, 1044, 1107, 1117),
    *(37, 63, 306, 397, 1065, 1079, 1139, 2016, 2028, 2034, 2091, 2125, 5033, 5147, 5260, 5557, 5689, 5773),
    *(7027, 8004, 8014, 8022, 9076, 9127, 9263, 9289, 9310, 31017, 31029, 31173, 31257, 40020, 41001, 41116),
    *(50058, 50119, 50409, 50570, 50641, 50767, 50787, 50875, 51062, 51171, 51193, 51571, 51639, 51647, 51841, 51852),
    *(52054, 52173, 52609, 53857, 53963, 54427, 54486, 54523, 70090, 100873, 101334, 102993, 103482, 107259),
    *(107462, 108274, 110175),
)
RATES = (5e6, 25e6, 125e6, 3e9, 50e9)  # bytes per second: 40 Mbit/s to 400 Gbit/s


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
        slow = fault.where if fault.links(fault.where) else fault.where[::-1]
        is_found = job.run(limit, lambda: ("path", slow) in job.causes or (not by_probes and is_unsure(*slow)))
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


@pytest.mark.sample(12)
@pytest.mark.parametrize("seed", range(int(SEEDS[0]), int(SEEDS[-1]) + 1))
@pytest.mark.slow
def test_blame_is_right_and_is_undone(seed: int) -> None:
    simulate(seed, changes_leader=seed % 3 == 0)


@pytest.mark.sample(7)
@pytest.mark.parametrize("seed", ONCE_FAILED)
@pytest.mark.slow
def test_seeds_that_once_failed(seed: int) -> None:
    simulate(seed, changes_leader=seed % 3 == 0)


@pytest.mark.parametrize("rate", [25e6, 50e9])
@pytest.mark.parametrize(
    "first", [Fault("nic", (2, 0), 0.0), Fault("path", ((3, 0), (4, 0)), 0.0)], ids=["nic", "path"]
)
def test_a_second_slow_nic_is_named_beside_a_lasting_fault(rate: float, first: Fault) -> None:
    job = Job(Shape(6, 3, True, False, False, True, direct=False), rate, rdma=rate > AGENT_RATE)
    warm_up(job)
    job.set_faults([first])
    job.run(15.0)
    job.set_faults([first, Fault("nic", (0, 1), 0.3)])
    assert job.run(15.0, lambda: (0, 1) in job.named), job.story("the slow NIC is not named")


def test_a_name_waits_beside_unexplained_trouble_but_not_for_ever() -> None:
    paths, nic = Paths(np.ones((4, 2), dtype=int)), Cause("nic", ((1, 0),), 0.1)
    other, conclusions, told = ((1, 1), (2, 1)), Conclusions(paths), []
    for now in range(30):
        for _ in range(2):
            paths.take_probe(now, other, Probe(0.3))
        conclusions.update(now, [nic], [(1, 0)], [])
        told.append(conclusions.found == (nic,))
    assert told == [False] * 20 + [True] * 10
    for slow, waits in (([other], 8), ([], 0)):
        explained, told = Conclusions(paths if slow else Paths(np.ones((4, 2), dtype=int))), []
        for now in range(30, 40):
            explained.update(now, [nic], [(1, 0)], slow)
            told.append(explained.found == (nic,))
        assert told == [False] * waits + [True] * (10 - waits)


@pytest.mark.parametrize(
    ("probe", "is_told"), [(Probe(0.6, 0.24, 0.0), True), (Probe(0.3, 0.24, 0.0), False), (Probe(0.0, 1.0, 0.0), False)]
)
def test_probes_that_share_a_healthy_path_with_the_job_hold_back_no_name(probe: Probe, is_told: bool) -> None:
    paths, nic = Paths(np.ones((2, 2), dtype=int)), Cause("nic", ((1, 1),), 0.5)
    paths.connect((0, 1), (1, 0))
    for now in range(2):
        paths.take_probe(now, ((0, 1), (1, 0)), probe)
    conclusions = Conclusions(paths)
    conclusions.update(2, [nic], [(1, 1)], [])
    assert (conclusions.found == (nic,)) == is_told


def test_the_way_back_of_a_slow_path_is_no_other_fault() -> None:
    ways = [((0, 1), (1, 1)), ((1, 1), (0, 1))]
    paths, causes = Paths(np.ones((4, 2), dtype=int)), tuple(Cause("path", each, 0.1) for each in ways)
    for each in 2 * ways:
        paths.take_probe(0, each, Probe(0.1))
    for count in (1, 2):
        conclusions = Conclusions(paths)
        conclusions.update(1, causes[:count], [], ways[:count])
        assert conclusions.found == causes[:count]


@pytest.mark.parametrize("seed", range(3))
def test_a_nic_between_two_unequally_slow_partners_in_a_ring_is_not_named(seed):
    job = Job(Shape(3, 3, True, False, False, True), 50e9, seed, window=0.08)
    warm_up(job)
    job.set_faults([Fault("nic", (2, 1), 0.5, (0,)), Fault("nic", (1, 1), 0.3, (1,))])
    assert not job.run(10.0, lambda: (0, 1) in job.named)


@pytest.mark.parametrize("left", [0.115, 0.14])
def test_a_nic_is_named_although_the_job_fills_its_only_other_partner(left: float) -> None:
    job = Job(Shape(2, 2, True, False, False, True), 12.5e6, seed=1)
    warm_up(job)
    check_lone_fault(job, Fault("nic", (1, 1), left))


class StarvedJob(Job):
    """Once it has a fault, its ranks are late on the first NIC of host 1 too, which probes do not notice."""

    def _traffic(self, window):
        moved, waited, avoided = super()._traffic(window)
        for row, path in enumerate(self._paths):
            if self.faults and (1, 0) in path and waited[row] and self.now % 1 < 0.5:
                moved[row], waited[row] = 0.05 * self.rate * window, window
        return moved, waited, avoided


@pytest.mark.parametrize("seed", range(4))
def test_slow_flows_of_the_hosts_other_nic_neither_hide_a_nic_nor_blame_the_host(seed: int) -> None:
    job = StarvedJob(Shape(3, 2, False, False, False, False), 25e6, seed, given=True)
    warm_up(job)
    job.set_faults([Fault("nic", (1, 1), 0.1)])
    job.run(15.0, lambda: job.named or "host" in dict(job.causes))
    assert set(job.named) == {(1, 1)}, job.story("the slow NIC is not named")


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


@pytest.mark.parametrize("seed", range(3))
def test_a_mildly_slow_path_is_reported_only_if_it_lasts(seed):
    path = (1, 1), (2, 1)
    job = Job(Shape(4, 2, True, False, False, True, direct=False), 125e6, seed)
    warm_up(job)
    job.set_faults([Fault("path", path, 0.555, (0,))])
    assert job.run(30.0, lambda: job.leader.monitor._slow_paths.marked), job.story("it is not marked")
    assert not job.run(15.0, lambda: ("path", path) in job.causes), job.story("it is reported early")
    assert job.run(20.0, lambda: ("path", path) in job.causes), job.story("it is not reported")
    check_recovery(job)


@pytest.mark.parametrize(("between", "first", "last"), [(1.0, 52, 60), (None, 36, 45)], ids=["fast", "unmeasured"])
def test_only_the_time_of_a_mild_mark_counts_and_a_fast_probe_cancels_it(between, first, last):
    path, paths = ((1, 1), (2, 1)), Paths(np.ones((4, 2), dtype=int))
    slow_paths = SlowPaths(np.ones((4, 2), dtype=int), paths)

    def run(seconds, rate):
        """Returns when the path is reported, while both of its ends are fast with others."""
        reported = []
        for now in seconds:
            if rate is not None:
                paths.take_probe(now, path, Probe(rate))
            if rate is not None and rate < 1:
                paths.take_flow(now, 0.0, path, rate, (rate, rate), ())
            for control in ((path[0], (3, 1)), ((0, 1), path[1])):
                paths.take_probe(now + 0.5, control, Probe(1.0))
            slow_paths.update(now + 0.5, ())
            reported += [now] * len(slow_paths.found)
        return reported

    assert not run(range(8), 0.58) and path in slow_paths.marked
    assert not run(range(8, 20), None) and not slow_paths.marked  # the mark expires
    assert not run(range(20, 32), between)
    assert first <= run(range(32, 70), 0.58)[0] <= last


@pytest.mark.parametrize(("slowest", "kinds"), [(0.58, []), (0.3, ["trunk"])])
def test_one_severe_path_lets_a_mildly_slow_trunk_be_reported_at_once(slowest, kinds):
    paths = Paths(np.ones((4, 1), dtype=int))
    slow_paths = SlowPaths(np.ones((4, 1), dtype=int), paths)
    across = {(0, 2): slowest, (0, 3): 0.58, (1, 2): 0.58, (1, 3): 0.58}
    for now in range(10):
        for (source, target), rate in across.items():
            paths.take_probe(now, path := ((source, 0), (target, 0)), Probe(rate))
            paths.take_flow(now, 0.0, path, rate, (rate, rate), ())
        for source, target in ((0, 1), (1, 0), (2, 3), (3, 2)):
            paths.take_probe(now + 0.5, ((source, 0), (target, 0)), Probe(1.0))
        slow_paths.update(now + 0.5, ())
    assert len(slow_paths.marked) == len(across)
    assert [each.kind for each in slow_paths.found] == kinds


def test_a_second_suspect_that_comes_and_goes_does_not_hide_a_slow_rank(monkeypatch):
    slow_paths, reported = SlowPaths(np.ones((4, 2), dtype=int), Paths(np.ones((4, 2), dtype=int))), []
    monkeypatch.setattr(slow_paths, "_hosts_of_slow_ranks", lambda now: {1, 2} if now % 2 else {1})
    for now in range(10):
        slow_paths.update(now, ())
        reported += [now] * len(slow_paths.found)
    assert reported == [6, 7, 8, 9]


@pytest.mark.parametrize("seed", [0, 1, 98, 115])
def test_a_congested_trunk_is_no_slow_rank(seed):
    draw = random.Random(seed)
    job = Job(Shape(4, draw.choice((3, 4)), True, False, draw.random() < 0.7, False, direct=False), 25e6, seed)
    warm_up(job)
    job.set_faults([Fault("trunk", frozenset({2, 3}), job.shape.rails / 2, (1,))])
    assert not job.run(14.0, lambda: "rank" in dict(job.causes))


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
