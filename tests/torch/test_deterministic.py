"""THESEUS_DETERMINISTIC through torch.distributed. The case: cases_deterministic.py."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def test_three_hosts(fresh_pool: Callable[..., Any], each_case: str) -> None:
    fresh_pool(3, THESEUS_DETERMINISTIC="1", THESEUS_SHM="0").run("cases_deterministic", each_case)
