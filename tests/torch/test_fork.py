"""Programs that fork, or free the storage of DDP's buckets. The cases: cases_fork.py."""

import pytest


@pytest.mark.parametrize("adapter", ["compiled", "python"])
def test_case(run, adapter, each_case):
    run(2, "cases_fork", each_case, adapter=adapter)
