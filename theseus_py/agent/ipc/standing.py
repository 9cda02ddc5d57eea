"""How far the ranks' processes follow the job's log, and which schedules they can run (csrc/hot_swap/job_log.cc).

Payload of a STANDING, little-endian, `text` as in wire.py:

    u64 records read, text why the log is not followed (empty: it is),
    u32 number, number x (u32 schedule, u32 ranks of a communicator, text why that cannot run it; empty: it can)
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from theseus_py.agent.ipc.wire import BadFrame, Unpacker

__all__ = ["Standing", "read_standing", "verdicts_of"]

_MAX_VERDICTS = 1024


@dataclass(frozen=True)
class Standing:
    """One process's position in the log. `verdicts` holds (schedule, communicator size, reason for rejection)."""

    read: int
    problem: str
    verdicts: tuple[tuple[int, int, str], ...]


def read_standing(payload: bytes) -> Standing:
    """Parses a STANDING. Raises BadFrame if it is malformed."""
    reader = Unpacker(payload)
    read, problem, count = reader.u64(), reader.raw().decode(errors="replace"), reader.u32()
    if count > _MAX_VERDICTS:
        raise BadFrame(f"a standing has at most {_MAX_VERDICTS} verdicts")
    verdicts = tuple((reader.u32(), reader.u32(), reader.raw().decode(errors="replace")) for _ in range(count))
    reader.end()
    return Standing(read, problem, verdicts)


def verdicts_of(standings: Iterable[Standing]) -> dict[int, dict[int, str]]:
    """Returns, by schedule and communicator size, why the schedule cannot run; empty if it can."""
    found: dict[int, dict[int, str]] = {}
    for standing in standings:
        for schedule, ranks, refusal in standing.verdicts:
            of_schedule = found.setdefault(schedule, {})
            of_schedule[ranks] = of_schedule.get(ranks, refusal) and refusal
    return found
