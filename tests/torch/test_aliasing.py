"""Tensors that share memory, and storage that changes, over shared memory and TCP. The cases: cases_aliasing.py."""

import re
from pathlib import Path

import pytest


@pytest.mark.parametrize(("ranks", "adapter"), [(2, "compiled"), (3, "compiled"), (2, "python")])
def test_case(run, ranks, adapter, each_case):
    run(ranks, "cases_aliasing", each_case, adapter=adapter)


def test_all_cases_over_tcp(fresh_pool):
    pool = fresh_pool(2, THESEUS_SHM="0", THESEUS_NICS="127.0.0.1")
    cases = Path(__file__).with_name("cases_aliasing.py").read_text()
    for case in re.findall(r"^def (case_\w+)\(", cases, re.MULTILINE):
        pool.run("cases_aliasing", case)
