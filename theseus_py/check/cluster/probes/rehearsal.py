"""Rehearses healing: a job of the check's own paces its traffic, and slows its own share of one NIC to a tenth."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from theseus_common.units import format_duration
from theseus_py import Communicator, _core
from theseus_py.agent.client import connect
from theseus_py.check.part import meet
from theseus_py.check.row import BAD, GOOD, Row
from theseus_py.errors import TheseusError

SLOWED_RANK, FRACTION = 1, 0.1
_CALL_SECONDS = 0.2  # ten times the burst that pacing saves up
_WINDOW = 5  # calls whose median counts
_PHASE_SECONDS = 20.0
# Without healing a call takes ten times as long, and the floor is below two.
_HEALED_OVER_FLOOR = 2.0


class _Call(NamedTuple):
    """As all ranks know it, so that they make the same calls."""

    seconds: float
    since_start: float
    is_watched: bool
    is_named: bool


class _Job:
    def __init__(self, communicator: Communicator, nics: int, rate: float, slowed: list[str]) -> None:
        self._slowed = slowed
        self._communicator, ranks = communicator, communicator.ranks
        count = int(_CALL_SECONDS * nics * rate * ranks / (2 * (ranks - 1))) // 4
        self._send, self._recv = np.arange(count, dtype=np.float32) % 251, np.empty(count, np.float32)

    def _monitor(self) -> dict[str, Any]:
        """The leading agent has the verdicts, and it may be on any host."""
        try:
            with connect(os.environ["THESEUS_JOB_ID"], _core.host_identity()) as agent:
                return dict(agent.status()["monitor"] or {})
        except TheseusError:  # it is still starting
            return {}

    def call(self, start: float) -> _Call:
        self._recv[:] = 0
        begin = time.perf_counter()
        self._communicator.all_reduce(self._send, self._recv)
        end = time.perf_counter()
        if not np.array_equal(self._recv, self._send * self._communicator.ranks):
            raise RuntimeError("an AllReduce has given a wrong sum")
        monitor = self._monitor()
        is_named = any(nic["nic"] in self._slowed for nic in monitor.get("slow") or ())
        agreed = np.array([end - begin, end - start, bool(monitor.get("watched")), is_named])
        self._communicator.all_reduce(agreed, op="max")
        return _Call(float(agreed[0]), float(agreed[1]), bool(agreed[2]), bool(agreed[3]))

    def calls(self) -> Iterator[list[_Call]]:
        """Yields all calls so far, from the first whole window until the phase's time is over."""
        start, calls = time.perf_counter(), list[_Call]()
        while len(calls) < _WINDOW or calls[-1].since_start < _PHASE_SECONDS:
            calls.append(self.call(start))
            if len(calls) >= _WINDOW:
                yield calls

    def is_settled(self) -> bool:
        return self._communicator.explain("AllReduce", self._send.size).settled is not False


def _latest(calls: list[_Call]) -> float:
    return median(call.seconds for call in calls[-_WINDOW:])


def rehearse(nics: int, rate: float, slowed: list[str]) -> Iterator[Row]:
    """The first rank yields one row. THESEUS_NIC_RATE paces each of the `nics` at `rate` bytes per second.

    `slowed` has the name and the address of the first NIC of SLOWED_RANK, since the agents may know it by either.
    """
    floor = nics / (nics - 1 + FRACTION)
    with Communicator.init(*meet(_core.create_fresh_unique_id), name="rehearsal", host_memory=True) as communicator:
        job = _Job(communicator, nics, rate, slowed)
        for calls in job.calls():
            if calls[-_WINDOW].is_watched:
                break
        healthy = _latest(calls)
        if communicator.rank == SLOWED_RANK:
            _core.set_nic_rate(_core.host_identity(), 0, rate * FRACTION)
        for calls in job.calls():
            is_healed = _latest(calls) < _HEALED_OVER_FLOOR * floor * healthy
            if is_healed and calls[-_WINDOW].is_named and job.is_settled():
                break
    if communicator.rank == 0:
        yield _row(
            healthy, _latest(calls) / healthy, floor, next((call.since_start for call in calls if call.is_named), None)
        )


def _row(healthy: float, slowdown: float, floor: float, named: float | None) -> Row:
    measured = f"{format_duration(slowdown * healthy)} a call, against {format_duration(healthy)} when healthy" + (
        f"; found after {format_duration(named)}" if named else ""
    )
    note = "" if named else "the agents have not named the NIC; if they cannot run, a job under `theseus run` says why"
    if slowdown >= _HEALED_OVER_FLOOR * floor:
        note = "the traffic has not left the NIC"
    # From three hosts on, a plan can be faster than this floor, since it can also give the slow host less to send.
    spread, unhealed = (format_duration(factor * _CALL_SECONDS) for factor in (floor, 1 / FRACTION))
    against = f"about {spread} if the host's other NICs take the load, and {unhealed} without healing"
    values = {"healthy_seconds": healthy, "slowdown": slowdown, "floor": floor, "found_after": named}
    return Row(
        "healing", "AllReduce with a NIC paced to a tenth", BAD if note else GOOD, measured, against, note, values
    )
