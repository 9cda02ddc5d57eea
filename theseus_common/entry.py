"""The library by which `theseus run` enters a process (docs/internals/entry.md)."""

from __future__ import annotations

import os

__all__ = ["ENTRY", "has_entered"]

ENTRY = "libtheseus-entry.so"


def has_entered() -> bool:
    """Returns whether the calls of this process's NCCL reach Theseus, however the program loads it."""
    return any(os.path.basename(each) == ENTRY for each in os.environ.get("LD_AUDIT", "").split(":"))
