"""How `theseus top` and `theseus status` show the communicators of a host's ranks: context, cost, schedules in use."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from rich.table import Column, Table
from rich.text import Text

from theseus_common.units import format_duration, format_size

_SILENT_SECONDS = 5.0  # ranks report once a second


def parts_of(communicators: list[dict[str, Any]]) -> list[Table]:
    """Returns a table of communicators and one of the schedules in use; nothing if no rank has reported."""
    if not communicators:
        return []
    parts = [_context_table(communicators)]
    if any(each["schedules"] for each in communicators):
        parts.append(_schedule_table(communicators))
    return parts


def _context_table(communicators: list[dict[str, Any]]) -> Table:
    table = Table(
        "communicator", "ranks", "epoch", "log", "agreed", "next K", "TTE p50, p99", "resources",
        title="communicators of this host's ranks",
    )  # fmt: skip
    for each in communicators:
        local = each["local"]
        nodes = sum(rank["resources"]["nodes"] for rank in local)
        table.add_row(
            _name_of(each),
            f"{len(local)} of {each['ranks']}",
            _span(rank["epoch"] for rank in local),
            f"{_span(rank['installed'] for rank in local)} of {_span(rank['read'] for rank in local)}",
            *(_span(rank[key] for rank in local) for key in ("agreements", "next_k")),
            ", ".join(_slowest(local, quantile) for quantile in ("p50", "p99")),
            f"{format_size(sum(rank['resources']['bytes'] for rank in local))}, {nodes} nodes",
        )
    return table


def _schedule_table(communicators: list[dict[str, Any]]) -> Table:
    headers = "communicator", "collective", "size", "schedule", "from", "since request"
    # A name that is cut short could not be given to `theseus sched`.
    table = Table(*(Column(each, overflow="fold") for each in headers), title="schedules in use")
    for each in communicators:
        for row in each["schedules"]:
            sizes = f"{format_size(row['from_bytes'])} to {format_size(row['to_bytes'] + 1)}"
            schedule = row["schedule"] + (", or shared buffers" if row["may_share"] else "")
            cells = (row["collective"], sizes, schedule, row["origin"])
            table.add_row(_name_of(each), *cells, str(row["since"]))
    return table


def tuning_tables(communicators: list[dict[str, Any]], collective: str) -> list[Table]:
    """Returns a table for each size class of a collective that the tuner studies: measured beside predicted times."""
    return [
        _study_table(_name_of(each), study)
        for each in communicators
        for study in each.get("tuning", [])
        if study["collective"] == collective and (study["trials"] or study["settled"])
    ]


def _study_table(communicator: str, study: dict[str, Any]) -> Table:
    state = "settled" if study["settled"] else "under way"
    title = f"{communicator}: {study['collective']} of {format_size(study['bytes'])}, {state}, {study['trials']} trials"
    table = Table("variant", "predicted", "measured", "standing", title=Text(title), min_width=len(title))
    default = study["entrants"][0]
    for each in sorted(study["entrants"], key=lambda each: (each["measured"] is None, each["measured"])):
        times = (format_duration(each[key]) if each[key] else "-" for key in ("predicted", "measured"))
        standing = each["standing"] + (", the default" if each is default else "")
        table.add_row(
            Text(each["variant"]), *times, standing, style="bold" if each["variant"] == study["running"] else None
        )
    return table


def _name_of(communicator: dict[str, Any]) -> str:
    return str(communicator["name"] or communicator["id"][:8])


def oddities_of(communicator: dict[str, Any]) -> list[str]:
    """Describes ranks that have stopped reporting or that delay the newest context."""
    local = communicator["local"]
    silent = [rank["rank"] for rank in local if rank["age"] > _SILENT_SECONDS]
    holding = sorted({rank["held_back_by"] for rank in local} - {None})
    lines = [f"silent: rank {_list(silent)}"] if silent else []
    lines += [f"the newest context waits for rank {_list(holding)}"] if holding else []
    return [f"{_name_of(communicator)}: {line}" for line in lines]


def _list(ranks: list[int]) -> str:
    return ", ".join(map(str, ranks[:4])) + (", ..." if len(ranks) > 4 else "")


def _span(values: Iterable[int]) -> str:
    """One number where all ranks have the same."""
    found = sorted(set(values))
    return str(found[0]) if len(found) == 1 else f"{found[0]} to {found[-1]}"


def _slowest(local: list[dict[str, Any]], quantile: str) -> str:
    """The quantile of the rank where it is largest."""
    measured = [rank["tte"][quantile] for rank in local if rank["tte"]["samples"] > 0]
    return format_duration(max(measured)) if measured else "-"
