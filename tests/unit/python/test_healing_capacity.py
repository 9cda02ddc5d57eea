"""What the monitor learns as the speed of a healthy NIC."""

import numpy as np

from theseus_py.healing.capacity import Capacity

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
