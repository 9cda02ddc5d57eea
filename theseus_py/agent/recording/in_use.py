"""What the ranks' reports say about the schedules that they run. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from theseus_py.agent.ipc.reports import RankReport, communicators_of
from theseus_py.agent.recording.network import Findings
from theseus_py.record import HEALING_PREFIX, Schedule

__all__ = ["avoids", "healing_map", "is_unjudged", "schedules_of"]

_AVOIDING = ("nccl-relay", "relay")  # variants that follow the NICs' health without a healing schedule

Reports = Sequence[tuple[float, RankReport]]


def avoids(schedule: str, found: Findings) -> bool:
    """Whether a schedule keeps traffic off the slow NICs."""
    return schedule.startswith(f"{HEALING_PREFIX}{found.healing}.") or schedule in _AVOIDING


def schedules_of(reports: Reports) -> tuple[Schedule, ...]:
    """Returns the rows of the record."""
    return tuple(
        Schedule(
            each["name"] or each["id"][:8], each["ranks"], row["collective"], row["from_bytes"], row["to_bytes"],
            row["schedule"], "nccl" if row["schedule"].partition("-")[0] == "nccl" else "theseus",
        )
        for each in communicators_of(reports, 0.0)
        for row in each["schedules"]
    )  # fmt: skip


def healing_map(reports: Reports, found: Findings) -> int:
    """Returns the healing map whose plans the ranks run with a measured gain; -1: none."""
    if not found.published:
        return -1
    names = {each.winner for _, report in reports for each in report.studies}
    return found.healing if any(avoids(name, found) for name in names) else -1


def is_unjudged(reports: Reports, found: Findings) -> bool:
    """The host's relays follow the log by themselves. No call is timed over a dead NIC."""
    if not found.published:
        return False
    studies = (each for _, its in reports for each in its.studies if not each.settled or each.entrants[0].measured)
    judged = {entrant.variant for each in studies for entrant in each.entrants}
    names = {each.schedule for _, report in reports for each in report.selections}
    return any(avoids(name, found) for name in names - judged)
