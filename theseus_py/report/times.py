"""Where a job's time went, and how fast its communicators were. Pure."""

from __future__ import annotations

from theseus_py.record import Bandwidth
from theseus_py.report.reader import Record

__all__ = ["LABELS", "bus_bandwidth", "time_shares"]

LABELS = {"outside_calls": "outside calls", "transfers": "moving data", "late_ranks": "waiting for late ranks"}
_PASSES = {"AllReduce": 2, "AllGather": 1, "ReduceScatter": 1, "AllToAll": 1, "Gather": 1, "Scatter": 1}


def time_shares(record: Record) -> dict[str, float]:
    """Returns the shares of a mean rank's time, by the keys of LABELS; nothing if no call was timed."""
    seconds, waiting, late = record.timed
    if not seconds:
        return {}
    in_calls = min(1.0, waiting / seconds)
    late = min(in_calls, late / seconds)
    return dict(zip(LABELS, (1 - in_calls, in_calls - late, late), strict=True))


def bus_bandwidth(row: Bandwidth) -> float | None:
    """Returns bytes a second as nccl-tests defines it, which can be compared with a link's speed."""
    factor = _PASSES[row.collective] * (row.ranks - 1) / row.ranks if row.collective in _PASSES else 1
    return factor * row.bytes / row.seconds if row.seconds > 1e-9 else None
