"""hermod.torch: requests of a watched model carry its micro-batches and layers. The cases: cases_tags.py."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from typing import Any


def test_two_ranks(run: Callable[..., list[Any]], each_case: str) -> None:
    run(2, "cases_tags", each_case)


def test_an_average_over_three_ranks_keeps_its_bits(run: Callable[..., list[Any]]) -> None:
    run(3, "cases_tags", "case_ddp")


def test_hermod_needs_no_torch() -> None:
    program = "import sys; sys.modules['torch'] = None; import hermod; hermod.coflow(layer=1)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
