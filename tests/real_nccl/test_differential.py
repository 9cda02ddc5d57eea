"""Drawn programs give the same results, data and completions under Theseus as on NVIDIA's NCCL alone."""

import pytest

from real_nccl.compare import SHAPES, compare, differences


@pytest.mark.timeout(600)
@pytest.mark.sample(4)
@pytest.mark.parametrize("batch", range(len(SHAPES)))
def test_drawn_programs_agree_with_nccl(release, batch):
    assert compare(release, batch) == []


def test_the_comparison_sees_other_data_and_a_missing_step():
    expected = [[["a", "b"], ["c"]], [["a"], ["d"]]]
    found = [[["a"], ["c"]], [["a"], ["e"]]]
    assert list(differences([7, 8], expected, found)) == [
        (7, "rank 0: NCCL has b, we have None"),
        (8, "rank 1: NCCL has d, we have e"),
    ]
