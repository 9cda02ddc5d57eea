"""Asynchronous calls and their callbacks. The cases: cases_futures.py."""

import pytest


@pytest.mark.parametrize(("ranks", "adapter"), [(3, "compiled"), (2, "python")])
def test_case(run, ranks, adapter, each_case):
    run(ranks, "cases_futures", each_case, adapter=adapter)
