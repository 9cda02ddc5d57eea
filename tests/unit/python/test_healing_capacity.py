"""What the monitor learns as the speed of a healthy NIC, and of a slow one."""

import numpy as np

from theseus_py.healing.capacity import Capacity
from theseus_py.healing.gauge import Gauge

FAST, SLOW = 23e6, 2.3e6


def window(first_ring, second_ring):
    """Four hosts with a ring on each of two NICs. A ring at speed 0 is idle."""
    moved = np.array([first_ring, second_ring] * 4)
    backlogged = (moved > 0).astype(float)
    return np.array([moved, backlogged, backlogged])


def test_a_ring_that_is_slow_from_the_start_does_not_become_the_norm():
    capacity = Capacity(4, 2, None)
    for _ in range(4):
        for number in range(250):
            capacity.learn(window(FAST if number < 25 else 0.0, SLOW), is_usual=True)
    assert capacity.usual == FAST


def test_bursts_that_only_a_stall_has_made_long_do_not_become_the_norm():
    capacity = Capacity(4, 2, None)
    for speed, usual in ((FAST / 2, 0), (FAST, FAST)):
        for _ in range(100):
            capacity.learn(window(speed, speed), is_usual=True, of_bursts=FAST)
        assert capacity.usual == usual


def test_probes_give_the_speed_of_a_slow_nic_until_they_are_outdated():
    gauge = Gauge()
    for second in range(320):
        if second < 2:
            gauge.take_probe(second, 0, 0.6)
        gauge.take_window(second, 0, 0.3)
        if second == 30:
            assert gauge.speed([0], 0.25, 0) == 0.6
            assert gauge.speed([0], 0.125, 20) == 0.3
    assert gauge.speed([0], 0.25, 0) == 0.3


def test_stalls_of_the_flows_do_not_outdate_probes():
    """The windows were recorded from NCCL's sockets on a NIC at a tenth."""
    gauge = Gauge()
    for second in range(2):
        gauge.take_probe(second, 0, 0.107)
    for window, speed in enumerate([0.219, 0.018, 0.007, 0.005, 0.057, 0.014, 0.114, 0.133, 0.013, 0.207, 0.007]):
        gauge.take_window(10 + window / 2, 0, speed)
        assert gauge.speed([0], 0.02, 11) == 0.107
    for window in range(20, 40):
        gauge.take_window(window, 0, 0.02)
    assert gauge.speed([0], 0.02, 11) == 0.02


def test_a_slow_nic_whose_flows_stall_is_dead_only_once_a_probe_says_so():
    gauge = Gauge()
    gauge.begin(0, 0.0)
    assert gauge.speed([0, 1], 0.0, 0) == 0
    for second, carried, speed in [(1, 0.1, 0.1), (20, 0.0, 0), (21, 0.001, 0), (22, 0.08, 0.08), (23, 0.0, 0)]:
        gauge.take_probe(second, second % 2, carried)
        assert gauge.speed([0, 1], 0.0, 10) == speed
