"""Every collective that torch.distributed offers, on worlds of 1, 2 and 3 ranks. The cases: cases_collectives.py."""

import pytest


@pytest.mark.parametrize(("ranks", "adapter"), [(1, "compiled"), (2, "compiled"), (3, "compiled"), (2, "python")])
def test_case(run, ranks, adapter, each_case):
    run(ranks, "cases_collectives", each_case, adapter=adapter)
