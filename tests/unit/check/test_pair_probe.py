"""How the check of two NICs chooses the size of its transfers."""

from unittest.mock import Mock

import numpy as np
import pytest

from theseus_py.check.cluster.probes import pair

RATE, BURST = 6e6, 128 << 10


@pytest.mark.parametrize("stalled", range(4))
def test_one_stall_does_not_end_the_search_inside_a_burst(stalled, monkeypatch):
    sizes = []

    def time_one(communicator, buffer, sample):
        sizes.append(buffer.nbytes)
        return 1e-4 + max(0, buffer.nbytes - BURST) / RATE + 0.2 * (len(sizes) - 1 == stalled)

    monkeypatch.setattr(pair, "_time_one", time_one)
    assert pair._receive(Mock(rank=0), np.zeros(1 << 20, np.uint64)) == pytest.approx(RATE, rel=0.2)
