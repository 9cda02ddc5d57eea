"""Training under DDP and FSDP2 on the backend. The cases: cases_training.py."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest


@pytest.mark.parametrize("adapter", ["compiled", "python"])
def test_two_ranks(run: Callable[..., list[Any]], adapter: str, each_case: str) -> None:
    run(2, "cases_training", each_case, adapter=adapter)


@pytest.mark.parametrize("case", ["case_ddp_equals_gloo", "case_fsdp2_equals_one_process"])
@pytest.mark.sample(1)
def test_other_worlds(run: Callable[..., list[Any]], case: str) -> None:
    run(1, "cases_training", case)
    run(3, "cases_training", case)
