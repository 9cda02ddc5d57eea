"""Turns the calls of one process into the rows that its host sends to the leader.

A row describes a *span*: the time from the end of one collective to the end of the communicator's next. A collective
ends at about the same time on all ranks, so their rows cover the same time without a common clock. The *work* of a span
is the part in which the process was in no call of any communicator.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

__all__ = ["ALL_GATHER", "CALL", "COLLECTIVES", "ROW", "Array", "Timeline", "stage_of"]

Array = NDArray[Any]

# TimedCall in csrc/observe/call_times.h.
CALL = np.dtype([
    ("communicator", "<u8"), ("begin", "<i8"), ("end", "<i8"), ("bytes", "<u8"), ("number", "<u4"),
    ("rank", "<u4"), ("ranks", "<u4"), ("collective", "u1"), ("is_missing", "u1"), ("unused", "<u2"),
])  # fmt: skip
# Those in which every rank waits for all others, by their value in csrc/base/types.h.
COLLECTIVES = {0: "AllReduce", 1: "AllGather", 2: "ReduceScatter", 5: "AllToAll"}
ALL_GATHER = 1
ROW = np.dtype([
    ("call", "<u8"),  # a hash that is equal on all ranks; 0: the row has only the span and work of a pipeline's rank
    ("communicator", "<u8"), ("rank", "<u4"), ("ranks", "<u4"),
    ("process", "<u4"),  # its rank in its largest communicator
    ("span", "<f4"), ("work", "<f4"), ("duration", "<f4"), ("bytes", "<f4"),
    ("earlier", "<f4", 2),  # the work of the two spans before, the older first
    ("chance", "<f4"),  # with which the row was sent
    ("host", "<u4"),  # set by the receiver
    ("stage", "<u2"), ("collective", "u1"),
    ("is_first_gather", "u1"),  # an AllGather after another collective
    ("is_partial", "u1"),  # some calls were not timed, so the work may include waits
])  # fmt: skip

_IS_MATCHED = np.isin(np.arange(256), list(COLLECTIVES))
_JOB_ROWS = 8192  # a second, for a communicator of each rank
_FEWEST_ROWS, _MOST_ROWS = 0.5, 128.0  # a second, of one rank and communicator
_KEPT_INTERVALS = 1024
_MOST_COMMUNICATORS = 4096
_MISSING_NS = 5_000_000_000  # by which the CPU, which notices a missing call, may run ahead
_FEWEST_TRANSFERS = 4
_STAGES = 1021


def stage_of(transfers: Iterable[tuple[int, Sequence[int]]]) -> int:
    """Returns a label that the processes of one pipeline stage share; 0: the process is in no pipeline.

    `transfers` has its rank in each communicator, with the peers of its recent sends and receives there.
    """
    places = {
        rank // min(abs(peer - rank) for peer in peers)
        for rank, peers in transfers
        if len(peers) >= _FEWEST_TRANSFERS and len(set(peers)) <= 2 and rank not in peers
    }
    return 1 + sum((place + 1) * 67**index for index, place in enumerate(sorted(places))) % _STAGES if places else 0


def _mixed(values: Array) -> Array:
    for _ in range(3):
        values = (values ^ values >> np.uint64(31)) * np.uint64(0x9E3779B97F4A7C15)
    return values


class Timeline:
    """The calls of one process. Times are in ns."""

    def __init__(self) -> None:
        # The last intervals in which it was in some call, and the time in calls before each.
        self._begins: Array = np.zeros(1, np.int64)
        self._ends: Array = np.zeros(1, np.int64)
        self._before: Array = np.zeros(1, np.int64)
        # By communicator: a call's number, end and collective, the time in calls, and the work of the last two spans.
        self._last: dict[int, tuple[int, int, int, int, list[float]]] = {}
        self._partial_until = 0
        self._staged = 0, 0  # the end of the last row of a pipeline, and the time in calls

    @property
    def waited(self) -> int:
        """The time in calls so far."""
        return int(self._before[-1] + self._ends[-1] - self._begins[-1])

    def rows(self, calls: Array, main: str, rank: int, ranks: int, stage: int) -> bytes:
        """Takes in the next calls. The process has `rank` in its largest communicator, `main`."""
        notices = calls["is_missing"] != 0
        if notices.any():
            self._partial_until = int(calls["end"][notices].max()) + _MISSING_NS
        calls = calls[~notices]
        if not len(calls):
            return b""
        self._add(calls)
        while len(self._last) > _MOST_COMMUNICATORS:
            del self._last[next(iter(self._last))]
        rate = min(max(_JOB_ROWS / ranks, _FEWEST_ROWS), _MOST_ROWS)
        calls = calls[_IS_MATCHED[calls["collective"]]]
        parts = [self._spans(calls[calls["communicator"] == each], rate) for each in np.unique(calls["communicator"])]
        if stage and self._ends[-1] - self._staged[0] >= 2e9 / rate:
            parts.append(self._stage_row(main, rank, ranks))
        for part in parts:
            part["process"], part["stage"] = rank, stage
        return b"".join(part.tobytes() for part in parts)

    def _add(self, calls: Array) -> None:
        first = max(0, len(self._begins) - _KEPT_INTERVALS)
        new_begins: Array = np.maximum(calls["begin"], self._begins[first])
        begins = np.concatenate([self._begins[first:], new_begins])
        ends = np.maximum(np.concatenate([self._ends[first:], calls["end"]]), begins)
        order = begins.argsort(kind="stable")
        begins, ends = begins[order], np.maximum.accumulate(ends[order])
        is_apart = begins[1:] > ends[:-1]
        self._begins, self._ends = begins[np.append(True, is_apart)], ends[np.append(is_apart, True)]
        lengths = self._ends - self._begins
        self._before = self._before[first] + lengths.cumsum() - lengths

    def _waited_until(self, times: Array) -> Array:
        index = np.maximum(self._begins.searchsorted(times, "right") - 1, 0)
        until: Array = np.minimum(times, self._ends[index])
        waited: Array = self._before[index] + np.maximum(until - self._begins[index], 0)
        return waited

    def _spans(self, calls: Array, rate: float) -> Array:
        """Returns a sample of one communicator's rows, in which all ranks choose about the same calls."""
        communicator = int(calls["communicator"][0])
        number, end, collective, waited_then, earlier = self._last.pop(communicator, (0, 0, 0, 0, [0.0, 0.0]))
        ends = np.maximum.accumulate(np.append(end, calls["end"]))
        numbers = np.concatenate(([number], calls["number"])).astype(np.uint64)
        waited = self._waited_until(ends)
        if end < self._begins[0]:
            waited[0] = waited_then
        rows = np.zeros(len(calls), ROW)
        for name in ("communicator", "rank", "ranks", "bytes", "collective"):
            rows[name] = calls[name]
        rows["call"] = _mixed(_mixed(numbers[:-1] << np.uint64(32) | numbers[1:]) ^ calls["communicator"])
        spans = ends[1:] - ends[:-1]
        rows["span"] = spans / 1e9
        rows["work"] = np.maximum(spans - waited[1:] + waited[:-1], 0) / 1e9 * (ends[:-1] > 0)
        kinds = np.concatenate(([collective], calls["collective"]))
        rows["is_first_gather"] = (kinds[1:] == ALL_GATHER) & (kinds[:-1] != ALL_GATHER)
        works = np.append(earlier, rows["work"] * (rows["is_first_gather"] == 0))  # no lead outlasts such a call
        self._last[communicator] = int(numbers[-1]), int(ends[-1]), int(kinds[-1]), int(waited[-1]), works[-2:].tolist()
        rows["earlier"][:, 0], rows["earlier"][:, 1] = works[:-2], works[1:-1]
        elapsed: Array = ends[1:] - calls["begin"]
        rows["duration"] = np.minimum(elapsed, spans) / 1e9  # the calls of a group share their time
        rows["is_partial"] = ends[:-1] < self._partial_until
        chance: Array = np.maximum(rows["span"] * rate, (rate - _FEWEST_ROWS) / len(rows))
        rows["chance"] = np.minimum(chance, 1)
        kept: NDArray[np.bool_] = (rows["call"] < rows["chance"] * 2.0**64) & (ends[:-1] > 0)
        return rows[kept]

    def _stage_row(self, main: str, rank: int, ranks: int) -> Array:
        (begin, waited), self._staged = self._staged, (int(self._ends[-1]), self.waited)
        row = np.zeros(1 if begin else 0, ROW)
        row["communicator"], row["rank"], row["ranks"], row["chance"] = zlib.crc32(main.encode()) << 32, rank, ranks, 1
        row["span"] = (self._ends[-1] - begin) / 1e9
        row["work"] = np.maximum(row["span"] - (self.waited - waited) / 1e9, 0)
        row["is_partial"] = begin < self._partial_until
        return row
