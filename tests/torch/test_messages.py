"""Sends and receives: tags, any source, flow control. The cases: cases_messages.py."""

import pytest


@pytest.mark.parametrize(("ranks", "adapter"), [(3, "compiled"), (2, "python")])
def test_case(run, ranks, adapter, each_case):
    run(ranks, "cases_messages", each_case, adapter=adapter)
