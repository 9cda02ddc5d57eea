"""THESEUS_REPLACE_GLOO: every way to get gloo gives Theseus, or a line that says not. The cases: cases_gloo.py."""

import pytest


@pytest.mark.parametrize("adapter", ["compiled", pytest.param("python", marks=pytest.mark.slow)])
def test_case(run, adapter, each_case):
    run(2, "cases_gloo", each_case, adapter=adapter, backend="gloo")
