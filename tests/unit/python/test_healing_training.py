"""The monitor in jobs that mostly compute. THESEUS_TEST_SEEDS=FIRST-LAST runs other seeds than the sample."""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest
from unit.python.simulated_job import WINDOWS, Recorded, Training
from unit.python.simulated_network import Fault, Shape

from theseus_py.healing.health import Monitor
from theseus_py.healing.paths import Probe

SEEDS = os.environ.get("THESEUS_TEST_SEEDS", "1-3").split("-")
RATE, WINDOW, HOSTS, RAILS = 50e9, 0.08, 6, 2
Burst = dict[tuple[int, int, int], tuple[float, float]]  # each flow's part of RATE, and its part of a window


def simulate(seed: int) -> tuple[float, float]:
    """Slows one NIC in both directions, and repairs it. Returns the steps and seconds until it was named."""
    draw = random.Random(seed)
    shape = Shape(draw.choice((3, 4, 6)), draw.choice((2, 4)), draw.random() < 0.7, False, False, False, direct=False)
    step, share = draw.choice((0.05, 0.3, 1.0, 3.0)), draw.choice((0.01, 0.03, 0.1, 0.3))
    rate, heals = draw.choice((3e9, 12.5e9, 50e9)), draw.random() < 0.5
    shape = shape._replace(detours=seed % 3 == 0)
    job = Training(shape, rate, seed, step=step, share=share, heals=heals, window=draw.choice(WINDOWS))
    job.run_steps(draw.uniform(4, 20), 3.0)
    job.paused_until = job.now + draw.choice((0.0, 5.0))  # for a checkpoint
    job.run_steps(2, 0.0)
    assert not job.ever_marked, job.story("a healthy job has a mark")
    nic, began = (draw.randrange(shape.hosts), draw.randrange(shape.rails)), (job.steps, job.now)
    job.set_faults([Fault("nic", nic, draw.choice((0.5, 0.25, 0.1)))])
    assert job.run_steps(15, 10.0, lambda: nic in job.named), job.story("the slow NIC is not named")
    delay = job.steps - began[0], job.now - began[1]
    assert not job.run_steps(4, 2.0, lambda: nic not in job.marked), job.story("the mark is lost")
    job.set_faults(())
    assert job.run_steps(60, 60.0, lambda: job.is_calm), job.story("a mark stays")
    return delay


def simulate_short_bursts(seed: int) -> tuple[float, float]:
    """Takes one NIC of a slow network through several faults. Returns the most steps and seconds until it was named."""
    draw = random.Random(seed)
    shape = Shape(*draw.choice(((2, 2), (2, 2), (2, 4), (4, 2))), True, False, False, False, direct=False)
    step, share = draw.choice(((0.2, 0.15), (0.3, 0.1), (0.5, 0.08)))
    job = Training(shape, 12.5e6, seed, step=step, share=share, heals=False, window=0.02)
    job.run(draw.uniform(2, 5))
    nic, delay = (draw.randrange(shape.hosts), draw.randrange(shape.rails)), (0.0, 0.0)
    for left in draw.sample((0.4, 0.1, 0.0), 2):
        job.set_faults([Fault("nic", nic, left)])
        began = job.steps, job.now
        assert job.run(15.0, lambda: nic in job.named), job.story("the slow NIC is not named")
        delay = max(delay, (job.steps - began[0], job.now - began[1]))
        job.run(draw.uniform(1, 6))
        job.set_faults(())
        assert job.run(30.0, lambda: job.is_calm), job.story("a mark stays")
        job.run(1.0)
    return delay


@pytest.mark.parametrize("seed", range(int(SEEDS[0]), int(SEEDS[-1]) + 1))
@pytest.mark.slow
def test_each_fault_is_named_on_a_network_of_unknown_speed(seed: int) -> None:
    simulate_short_bursts(seed)


@pytest.mark.parametrize("seed", range(int(SEEDS[0]), int(SEEDS[-1]) + 1))
@pytest.mark.slow
def test_a_slow_nic_is_named_until_it_is_repaired(seed: int) -> None:
    simulate(seed)


@pytest.mark.slow
def test_recorded_counters_lead_to_the_slow_nic_alone() -> None:
    """The NIC is at a half, repaired, and at a tenth. Only the last shows: the busy machine had slowed all NICs."""
    job = Recorded(Path(__file__).with_name("recorded") / "ddp.json.gz")
    for end, left in job.phases:
        job.set_faults([Fault("nic", job.nic, left)] if left < 1 else [])
        job.run(end - job.now)
    assert list(job.named) == [job.nic], job.story("the slow NIC is not named")
    assert job.ever_marked == {job.nic}, job.story("a healthy NIC was marked")


def ring(*slow: tuple[int, int], left: float = 0.5) -> Burst:
    """A burst of 4 ms, in which the flows from these NICs are slow."""
    speeds = {nic: left if nic in slow else 1.0 for nic in itertools.product(range(HOSTS), range(RAILS))}
    return {(host, (host + 1) % HOSTS, rail): (speed, 0.05 / speed) for (host, rail), speed in speeds.items()}


def watch(steps: int, burst_of: Callable[[int], Burst], windows: int = 8) -> tuple[Monitor, int]:
    """Runs steps of so many windows, on ranks with their own NICs. Also returns how often the health has changed."""
    monitor, changes = Monitor(HOSTS, RAILS, probing=True, shared=False), 0
    for window in range(steps * windows):
        burst = {(0, 1, 0): (0.0, 0.0)} if window % windows else burst_of(window // windows)
        flows = {flow: (speed * RATE, busy, WINDOW) for flow, (speed, busy) in burst.items()}
        probes = dict.fromkeys(monitor.probes, Probe(0.005, reach=0.005))
        changes += monitor.step(window * WINDOW, flows, probes) is not None
    return monitor, changes


def test_the_usual_speed_is_learned_from_bursts() -> None:
    assert watch(20, lambda _: ring())[0].usual == pytest.approx(RATE)


@pytest.mark.parametrize("windows", [12, 250])
def test_a_nic_at_half_speed_is_named_in_three_steps_of_any_length(windows: int) -> None:
    monitor, _ = watch(5, lambda step: ring((1, 1), (2, 1)) if step >= 2 else ring(), windows)
    assert monitor.speeds == {(2, 1): pytest.approx(0.5)}


def test_stalls_of_whole_hosts_neither_hide_a_slow_nic_nor_make_a_slow_path() -> None:
    stall = ring((3, 0), (3, 1), (4, 0), (4, 1), left=0.05)
    slow = ring((1, 1), (2, 1))
    both = {flow: min(stall[flow], slow[flow]) for flow in slow}
    monitor, _ = watch(8, lambda step: both if step % 3 == 0 else slow, windows=4)
    assert list(monitor.named) == [(2, 1)]
    monitor, changes = watch(60, lambda step: stall if step % 3 == 0 else ring(), windows=4)
    assert not changes and not monitor.causes


@pytest.mark.parametrize(
    ("edges", "idle"), [("01 23 45", None), ("01 23 45", (1, 0, 0)), ("01 21 13 34 35", None)], ids=str
)
def test_a_nic_that_is_slow_with_its_only_partner_is_not_named(edges, idle) -> None:
    pairs = [tuple(map(int, each)) for edge in edges.split() for each in (edge, edge[::-1])]
    burst = {(*pair, rail): (1.0, 0.05) for pair in pairs for rail in range(RAILS) if (*pair, rail) != idle}
    burst |= dict.fromkeys([(0, 1, 1), (1, 0, 1)], (0.5, 0.1)) | {(4, 0, 1): (0.1, 0.002)}
    assert not any(watch(steps, lambda _: burst)[0].named for steps in (4, 20))


def test_the_parent_of_two_slow_leaves_is_not_named() -> None:
    pairs = [each for edge in ((0, 1), (2, 1), (1, 3), (3, 4), (3, 5)) for each in (edge, edge[::-1])]
    flows = [(*pair, rail) for pair in pairs for rail in range(RAILS)]
    burst = {flow: (0.1, 0.5) if flow[2] and 3 not in flow else (1.0, 0.05) for flow in flows}
    assert (1, 1) not in watch(4, lambda _: burst)[0].named


def test_slow_bursts_do_not_add_up_across_fast_traffic_of_a_few_hosts() -> None:
    few = {flow: its for flow, its in ring().items() if flow[0] < 3}
    assert watch(26, lambda step: few if step % 25 else ring((1, 1), (2, 1)))[1] == 0


def test_a_nic_that_only_has_less_to_send_is_not_named_and_hides_no_other() -> None:
    assert not watch(20, lambda _: ring() | dict.fromkeys([(1, 2, 1), (2, 3, 1)], (0.5, 0.03)))[0].named
    assert list(watch(4, lambda _: ring((1, 1), (2, 1), left=0.1) | {(4, 5, 0): (0.3, 0.01)})[0].named) == [(2, 1)]


@pytest.mark.parametrize(("steps", "kinds"), [(25, ["nic"]), (70, ["nic", "unsure"])])
def test_suspects_beside_a_named_nic_are_listed_only_if_they_last(steps, kinds) -> None:
    monitor, _ = watch(steps, lambda step: ring((1, 1), (2, 1), *[(4, 0)] * (step > 5), left=0.4))
    assert len(monitor.marked) > 1 and [each.kind for each in monitor.causes] == kinds


def test_a_nic_that_stays_slow_is_not_tried_at_full_speed() -> None:
    monitor, changes = watch(50, lambda _: ring((1, 1), (2, 1)))
    assert list(monitor.named) == [(2, 1)] and changes == 1


@pytest.mark.parametrize("windows", [2, 40])
def test_one_stalled_burst_marks_nothing(windows: int) -> None:
    assert watch(40, lambda step: ring((1, 1), (2, 1), left=0.05) if step == 20 else ring(), windows)[1] == 0


def test_flows_that_collide_in_the_fabric_name_no_nic() -> None:
    monitor, changes = watch(20, lambda _: ring((1, 1), (2, 1), (4, 1), (5, 0)))
    assert changes and not monitor.named


def test_nics_that_serve_two_peers_in_turn_do_not_set_the_speed_of_the_others() -> None:
    second = {(src, (src + 2) % HOSTS, rail): its for (src, _, rail), its in ring().items() if not rail or src % 2}
    monitor, changes = watch(30, lambda _: ring() | second)
    assert changes == 0 and monitor.usual <= RATE


def test_small_messages_of_a_few_nics_mark_nothing() -> None:
    small = dict.fromkeys([(1, 2, 1), (2, 3, 1)], (0.1, 0.1))
    assert watch(40, lambda step: ring() if step < 20 else small)[1] == 0


@pytest.mark.parametrize("left", [0.01, 0.1])
def test_one_of_two_nics_is_named_although_bursts_are_too_short_to_learn_their_speed(left) -> None:
    shape = Shape(2, 2, False, False, False, False)
    job = Training(shape, 12.5e6, 1, step=0.3, share=0.1, heals=False, window=0.02)
    job.run_steps(5, 0.0)
    job.set_faults([Fault("nic", (1, 1), left)])
    assert job.run(8.0, lambda: job.named), job.story("the slow NIC is not named")
    assert not job.leader.monitor.knows_capacity


def test_flows_that_stand_still_are_probed_although_no_speed_was_learned() -> None:
    monitor = Monitor(2, 2, probing=True)
    flows = [(src, 1 - src, rail) for src in range(2) for rail in range(2)]
    for window in range(200):
        seen = dict.fromkeys(flows, (12.5e6, 0.6)) if window < 50 else dict.fromkeys(flows[1::2], (0.0, 1.0))
        monitor.step(window * 0.02, seen)
    assert monitor.probes and not monitor.usual


@pytest.mark.parametrize(("left", "suspects"), [(0.5, {(0, 1), (1, 1)}), (0.9, set())])
def test_the_two_nics_that_send_in_a_pipeline_are_compared(left, suspects) -> None:
    monitor, suspected = Monitor(2, 2, probing=True), set()
    for window in range(500):
        forward, backward = window % 20 < 2, 10 <= window % 20 < 10 + 2 / left
        monitor.step(window * 0.02, {(0, 1, 0): (12.5e6, forward), (1, 0, 1): (12.5e6 * left, backward)})
        suspected.update(monitor.suspected)
    assert suspected == suspects
