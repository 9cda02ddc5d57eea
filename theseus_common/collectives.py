"""The names of collectives: one spelling is printed, and all are accepted. In C++: csrc/base/collective_name.h."""

from __future__ import annotations

import difflib
from collections.abc import Sequence

__all__ = ["COLLECTIVES", "PLANNED", "collective_named", "find_collective"]

#: Those that plans can express.
PLANNED = ("AllReduce", "AllGather", "ReduceScatter", "Broadcast", "Reduce", "AllToAll", "Gather", "Scatter")
#: In the order of the runtime's numbers.
COLLECTIVES = (*PLANNED, "AllToAllV", "SendRecv", "Barrier")


def _folded(text: str) -> str:
    return text.strip().lower().replace("_", "").replace("-", "")


def find_collective(text: str, among: Sequence[str] = COLLECTIVES) -> str | None:
    """Returns the printed name of "all_reduce", "allreduce" or "All-Reduce"; None where it is none of `among`."""
    return next((name for name in among if name.lower() == _folded(text)), None)


def collective_named(text: str, among: Sequence[str] = COLLECTIVES) -> str:
    """Like find_collective, but raises ValueError with a suggestion for a misspelt name."""
    if (found := find_collective(text, among)) is not None:
        return found
    close = difflib.get_close_matches(_folded(text), [name.lower() for name in among], 1, cutoff=0.8)
    hint = f"did you mean {find_collective(close[0])}?" if close else f"choose one of {', '.join(among)}"
    raise ValueError(f"unknown collective '{text}': {hint}")
