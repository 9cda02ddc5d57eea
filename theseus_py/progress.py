"""How a program's steps reach the job's record, LEVELLER and Hermod."""

from __future__ import annotations

import warnings

from theseus_common.steps import steps
from theseus_py.settings import environment

__all__ = ["follow_optimizers", "step"]

#: LEVELLER's agent treats a larger increase as a jump of the counter (leveller/core/pace.py).
_MAX_AT_ONCE = 10**6

steps.reporter.environment = environment


def step(count: int = 1) -> None:
    """Reports that `count` more training iterations are complete.

    The job's record, LEVELLER and Hermod use this count. A program with a PyTorch optimizer need not call it; one that
    does replaces the optimizer's count. One rank or all ranks may call it. LEVELLER knows a job by LEVELLER_JOB,
    THESEUS_JOB_ID or MASTER_ADDR. Raises ValueError if `count` is below 1. A count above one million (probably a time
    or a number of tokens) causes a warning and counts as one iteration.
    """
    if count < 1:
        raise ValueError(f"the number of completed iterations must be 1 or more, not {count}")
    if not count <= _MAX_AT_ONCE:
        warnings.warn(
            f"step() takes the iterations since its last call, at most {_MAX_AT_ONCE}: this call counts as one",
            RuntimeWarning,
            stacklevel=2,
        )
        count = 1
    steps.add(int(count))


def follow_optimizers() -> None:
    """Counts and reports the steps of PyTorch's optimizers."""
    steps.hook_optimizers()
