"""What the benchmark `planners` counts in compiled plans."""

import numpy as np
import pytest

from benchmarks.healing.planners import compare, modelled_time
from resccl import Topology
from theseus_py.healing import COLLECTIVES, plan_for


@pytest.mark.parametrize("collective", COLLECTIVES)
def test_the_count_agrees_with_the_prediction_of_the_linear_program(collective):
    speeds = np.ones((3, 2))
    speeds[0, 1] = 0.25
    plan = plan_for(collective, speeds, 4 << 20, ranks_per_host=2)
    counted = modelled_time(plan.algorithm, collective, Topology.parse("3x2x2"), speeds)
    assert counted == pytest.approx(plan.parts[0].predicted)


def test_an_even_split_waits_for_the_slow_nic():
    speeds = np.array([[1, 1], [1, 0.25]])
    assert modelled_time("ring", "AllReduce", Topology.parse("2x1x2"), speeds) == pytest.approx(4)


def test_multilevel_is_told_of_the_nic_that_is_slow():
    """With a wrong id, it would use the dead NIC and take for ever."""
    speeds = np.ones((4, 4))
    speeds[1, 2] = 0
    assert compare("AllGather", Topology.parse("4x2x4"), speeds, 4 << 20) == pytest.approx((1, 1), abs=0.05)
