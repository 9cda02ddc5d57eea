"""Drawn programs give the same results, data and completions under Theseus as on NVIDIA's NCCL alone."""

import pytest

from real_nccl.compare import compare, differences
from real_nccl.jobs import ALONE, run


@pytest.mark.timeout(600)
@pytest.mark.sample(1)
@pytest.mark.parametrize("batch", [3, 1, 0, 2])
def test_drawn_programs_agree_with_the_newest_nccl(newest, batch):
    assert compare(newest, batch) == []


# Batches 3 and 4 reach the polls that nccl_wheel.py puts back into their loops.
@pytest.mark.timeout(600)
@pytest.mark.sample(2)
@pytest.mark.parametrize("batch", [4, 2, 1, 3, 0])
def test_drawn_programs_agree_with_the_oldest_nccl(oldest, batch):
    assert compare(oldest, batch) == []


def test_a_send_that_crashes_the_oldest_nccl_alone_works_under_theseus(oldest):
    def observe(engine, **arguments):
        return run(oldest, engine, "interpreter.run_programs", 3, seeds=[125], version=oldest.version, **arguments)

    with pytest.raises(AssertionError, match="Segmentation fault"):
        observe(ALONE)
    assert observe("nccl") == observe(ALONE, settles=True)


def test_the_comparison_sees_other_data_and_a_missing_step():
    expected = [[["a", "b"], ["c"]], [["a"], ["d"]]]
    found = [[["a"], ["c"]], [["a"], ["e"]]]
    assert list(differences([7, 8], expected, found)) == [
        (7, "rank 0: NCCL has b, we have None"),
        (8, "rank 1: NCCL has d, we have e"),
    ]
