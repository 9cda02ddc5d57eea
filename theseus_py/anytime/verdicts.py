"""What a job's status says about its requests, and about a schedule that is on trial. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from resccl import Topology

SYNTHESISED = ("AllReduce", "AllGather", "ReduceScatter", "Broadcast")
# Unless the user names a size, smaller requests get no schedules: their time is start-up cost, not the links'.
SMALLEST_TARGET = 64 << 10


@dataclass(frozen=True)
class Target:
    """The requests that a schedule is made for."""

    collective: str
    size: int
    topology: Topology


@dataclass(frozen=True)
class Verdict:
    """How a schedule stands. The times are for the largest size that it was measured at, or None."""

    state: Literal["untried", "racing", "running", "slower", "refused"]
    settled: bool = False
    seconds: float | None = None
    best_other: float | None = None
    winner: str = ""  # the variant in use
    refusal: str = ""


def placement_of(status: dict[str, Any], ranks: int | None = None) -> tuple[dict[str, Any], Topology] | None:
    """Returns the largest communicator that has made requests, or one of `ranks` ranks, and its placement."""
    for each in status["communicators"]:
        if each["schedules"] and each.get("host_of_rank") and ranks in (None, each["ranks"]):
            return each, Topology(tuple(each["host_of_rank"]), each["rails"])
    return None


def targets_of(status: dict[str, Any], ranks: int | None, collective: str | None, size: int | None) -> list[Target]:
    """Returns a target for each collective in use, at its largest size unless `size` is given; the largest first."""
    placed = placement_of(status, ranks)
    if placed is None:
        return []
    communicator, topology = placed
    largest: dict[str, int] = {}
    for row in communicator["schedules"]:
        if row["collective"] in ((collective,) if collective else SYNTHESISED):
            largest[row["collective"]] = max(largest.get(row["collective"], 0), (row["to_bytes"] + 1) // 2)
    wanted = sorted(largest.items(), key=lambda each: -each[1])
    return [Target(name, size or used, topology) for name, used in wanted if size or used >= SMALLEST_TARGET]


def schedule_named(status: dict[str, Any], name: str) -> dict[str, Any] | None:
    """Returns the job's schedule of that name, unless it is removed."""
    return next((each for each in status["schedules"] if each["name"] == name and not each["removed"]), None)


def verdict_on(status: dict[str, Any], name: str, ranks: int) -> Verdict:
    """Returns how the schedule `name`, for communicators of `ranks` ranks, stands on this host."""
    schedule = schedule_named(status, name)
    for each in schedule["verdicts"] if schedule else []:
        if each["ranks"] == ranks and each["refusal"]:
            return Verdict("refused", refusal=each["refusal"])
    # A class whose requests were too few for any trial has no say.
    entries = [
        (study, entrant)
        for communicator in status["communicators"]
        for study in communicator.get("tuning", [])
        for entrant in study["entrants"]
        if entrant["variant"] == name and entrant["standing"] != "removed" and study["trials"]
    ]
    measured = [
        (study, entrant) for study, entrant in entries if entrant["measured"] or entrant["standing"] == "slower"
    ]
    if not measured:
        return Verdict("untried")
    in_use = [(study, entrant) for study, entrant in measured if study["running"] == name]
    study, entrant = max(in_use or measured, key=lambda each: each[0]["bytes"])
    others = [each["measured"] for each in study["entrants"] if each is not entrant and each["measured"]]
    lost = all(entrant["standing"] == "slower" for _, entrant in entries)
    state: Literal["running", "slower", "racing"] = "running" if in_use else "slower" if lost else "racing"
    return Verdict(state, study["settled"], entrant["measured"], min(others, default=None), study["running"])
