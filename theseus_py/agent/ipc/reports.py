"""Per-communicator reports that ranks send every second (csrc/hot_swap/rank_report.h), and their summary.

Payload of a REPORT, little-endian, `text` as in wire.py:

    u32 version (2), u32 kind (0: state, 1: destroyed), text communicator, u32 rank, u32 ranks; then, for a state:
    text name, u64 epoch, u64 installed, u64 read, u64 agreements, u32 next K, u32 held back by (2^32-1: no rank),
    u64 bytes, u64 nodes of the resource tree, u64 samples, u32 p50, u32 p99 of the time to execution in ns,
    u32 number, number x (text collective, u32 size class, u32 origin, u32 may share, u64 since, text schedule),
    u32 rails, u32 number (0 or the ranks), number x u32 host of the rank,
    u32 number, number x (text collective, u64 bytes, u64 trials, u32 settled, text running,
        u32 number, number x (text variant, u32 standing, u64 predicted ns, u64 measured ns))
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass
from itertools import groupby
from typing import Any

from theseus_py.agent.ipc.wire import BadFrame, Unpacker

__all__ = ["Entrant", "RankReport", "Reports", "Selection", "Study", "communicators_of", "read_report"]

_VERSION = 2
_MAX_RANKS = 1 << 24
_MAX_SELECTIONS = 1024
_LONGEST = 1 << 18  # bytes per report
_MAX_COMMUNICATORS = 256  # per process
_ORIGINS = ("built-in", "context", "loaded")
_STANDINGS = ("waiting", "racing", "slower", "chosen", "removed")
_NO_RANK = (1 << 32) - 1


@dataclass(frozen=True)
class Selection:
    """The schedule selected for one collective and size class c (2^c to 2^(c+1) - 1 bytes over all ranks)."""

    collective: str
    size_class: int
    schedule: str
    origin: str  # one of "built-in", "context", "loaded"
    may_share: bool  # large requests may go over shared buffers instead
    since: int  # request id


@dataclass(frozen=True)
class Entrant:
    """A variant that the tuner tries. Times are in seconds, and None where there is none."""

    variant: str
    standing: str  # one of "waiting", "racing", "slower", "chosen", "removed"
    predicted: float | None
    measured: float | None


@dataclass(frozen=True)
class Study:
    """The tuner's search for one collective and the size class of `bytes`."""

    collective: str
    bytes: int
    trials: int  # requests
    settled: bool
    running: str  # the variant that runs between trials
    entrants: tuple[Entrant, ...]  # the first would run without the tuner

    @property
    def winner(self) -> str:
        """The chosen variant if it was measured to be faster than the first; otherwise empty."""
        for each in self.entrants[1:]:
            if each.standing == "chosen" and 0 < (each.measured or 0) < (self.entrants[0].measured or 0):
                return each.variant
        return ""


@dataclass(frozen=True)
class RankReport:
    """One rank's report on one communicator."""

    communicator: str
    name: str
    rank: int
    ranks: int
    epoch: int
    installed: int  # a log position
    read: int  # a log position
    agreements: int
    next_k: int
    held_back_by: int | None
    resource_bytes: int
    resource_nodes: int
    samples: int
    p50_ns: int
    p99_ns: int
    selections: tuple[Selection, ...]
    rails: int = 1
    host_of_rank: tuple[int, ...] = ()  # only from the first rank of a host, and up to 1,024 ranks
    studies: tuple[Study, ...] = ()


def read_report(payload: bytes) -> RankReport | tuple[str, int] | None:
    """Returns a report, or (communicator, rank) for a destroyed communicator, or None for another version.

    Raises BadFrame if a size or number is out of range.
    """
    if len(payload) > _LONGEST:
        raise BadFrame("a report is too long")
    reader = Unpacker(payload)
    if reader.u32() != _VERSION:
        return None
    what, communicator, rank, ranks = reader.u32(), _text(reader), reader.u32(), reader.u32()
    if what > 1 or not rank < ranks <= _MAX_RANKS:
        raise BadFrame("a report has an invalid rank")
    if what == 1:
        reader.end()
        return communicator, rank
    name = _text(reader)
    epoch, installed, read, agreements = (reader.u64() for _ in range(4))
    next_k, held_back_by = reader.u32(), reader.u32()
    resource_bytes, resource_nodes, samples = (reader.u64() for _ in range(3))
    p50_ns, p99_ns, count = reader.u32(), reader.u32(), reader.u32()
    if count > _MAX_SELECTIONS:
        raise BadFrame("a report has too many size classes")
    selections = tuple(_selection(reader) for _ in range(count))
    rails = reader.u32()
    host_of_rank = tuple(reader.u32() for _ in range(reader.u32()))
    if len(host_of_rank) not in (0, ranks):
        raise BadFrame("a report places another number of ranks than its communicator has")
    studies = tuple(_study(reader) for _ in range(reader.u32()))
    reader.end()
    return RankReport(
        communicator, name, rank, ranks, epoch, installed, read, agreements, next_k,
        None if held_back_by == _NO_RANK else held_back_by,
        resource_bytes, resource_nodes, samples, p50_ns, p99_ns, selections, rails, host_of_rank, studies,
    )  # fmt: skip


def _selection(reader: Unpacker) -> Selection:
    collective, size_class, origin, may_share = _text(reader), reader.u32(), reader.u32(), reader.u32()
    if size_class > 63 or origin >= len(_ORIGINS) or may_share > 1:
        raise BadFrame("a report has an invalid size class or origin")
    since = reader.u64()
    return Selection(collective, size_class, _text(reader), _ORIGINS[origin], bool(may_share), since)


def _study(reader: Unpacker) -> Study:
    collective, size, trials, settled, running = _text(reader), reader.u64(), reader.u64(), reader.u32(), _text(reader)
    entrants = tuple(_entrant(reader) for _ in range(reader.u32()))
    return Study(collective, size, trials, bool(settled), running, entrants)


def _entrant(reader: Unpacker) -> Entrant:
    variant, standing = _text(reader), reader.u32()
    if standing >= len(_STANDINGS):
        raise BadFrame("a report has an invalid standing of a variant")
    return Entrant(variant, _STANDINGS[standing], reader.u64() / 1e9 or None, reader.u64() / 1e9 or None)


def _text(reader: Unpacker) -> str:
    """Decodes a text that may have been truncated inside a character."""
    return reader.raw().decode(errors="replace")


class Reports:
    """The newest report for each communicator of one process, up to a limit."""

    def __init__(self) -> None:
        self._newest: dict[tuple[str, int], tuple[float, RankReport]] = {}

    def take(self, payload: bytes, now: float) -> None:
        """Stores a report that arrived at `now` (seconds). Raises BadFrame like read_report."""
        report = read_report(payload)
        if isinstance(report, RankReport):
            key = report.communicator, report.rank
            self._newest.pop(key, None)
            self._newest[key] = now, report
            if len(self._newest) > _MAX_COMMUNICATORS:
                del self._newest[next(iter(self._newest))]
        elif report is not None:
            self._newest.pop(report, None)

    def newest(self) -> list[tuple[float, RankReport]]:
        """Returns each report with its arrival time."""
        return list(self._newest.values())


def communicators_of(reports: Iterable[tuple[float, RankReport]], now: float) -> list[dict[str, Any]]:
    """Summarises the communicators of a host's ranks for `status`, each with its ranks and schedules.

    The schedules come from the newest report, since all ranks select the same ones.
    """
    by_communicator = groupby(
        sorted(reports, key=lambda each: (each[1].communicator, each[1].rank)), lambda each: each[1].communicator
    )
    found = []
    for communicator, group in by_communicator:
        told = list(group)
        newest = max(told, key=lambda each: each[0])[1]
        found.append({
            "id": communicator,
            "name": newest.name,
            "ranks": newest.ranks,
            "rails": newest.rails,
            "host_of_rank": next((list(report.host_of_rank) for _, report in told if report.host_of_rank), []),
            "local": [_rank_row(report, now - at) for at, report in told],
            "schedules": _merged(newest.selections),
            "tuning": [asdict(study) for study in newest.studies],
        })  # fmt: skip
    return sorted(found, key=lambda each: (-each["ranks"], each["id"]))


def _rank_row(report: RankReport, age: float) -> dict[str, Any]:
    return {
        "rank": report.rank,
        "age": round(age, 3),
        "epoch": report.epoch,
        "installed": report.installed,
        "read": report.read,
        "agreements": report.agreements,
        "next_k": report.next_k,
        "held_back_by": report.held_back_by,
        "tte": {"samples": report.samples, "p50": report.p50_ns / 1e9, "p99": report.p99_ns / 1e9},
        "resources": {"bytes": report.resource_bytes, "nodes": report.resource_nodes},
    }


def _merged(selections: tuple[Selection, ...]) -> list[dict[str, Any]]:
    """Merges adjacent size classes with the same schedule into one row, with the newest `since`."""
    rows: list[dict[str, Any]] = []
    for each in sorted(selections, key=lambda each: (each.collective, each.size_class)):
        row: dict[str, Any] = {
            "collective": each.collective,
            "from_bytes": 1 << each.size_class,
            "to_bytes": (2 << each.size_class) - 1,
            "schedule": each.schedule,
            "origin": each.origin,
            "may_share": each.may_share,
            "since": each.since,
        }
        same = ("collective", "schedule", "origin", "may_share")
        last = rows[-1] if rows else None
        if last and all(last[key] == row[key] for key in same) and last["to_bytes"] + 1 == row["from_bytes"]:
            last["to_bytes"], last["since"] = row["to_bytes"], max(last["since"], row["since"])
        else:
            rows.append(row)
    return rows
