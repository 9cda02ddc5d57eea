"""`theseus status`: what runs on this host, and what its agents agree on."""

from __future__ import annotations

import json
import socket
from typing import Annotated, Any

import typer
from rich.table import Table

from theseus_common.gain import Gain
from theseus_common.units import format_duration
from theseus_py.cli import attr
from theseus_py.cli.communicators import parts_of
from theseus_py.cli.console import Failure, out, say, styled
from theseus_py.cli.troubles import event_lines, host_name, note_lines, trouble_line, trouble_lines
from theseus_py.record import HEALING_PREFIX
from theseus_py.settings import setting

# These keep a status within one screen.
_MOST_TROUBLES = 8
_EVENTS = 3
_NOTES = 2
_SCHEDULES = 3


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("status")(status)


def status(
    job: Annotated[
        str, typer.Option("--job", help="Name of the job (default: THESEUS_JOB_ID, or all jobs).", metavar="NAME")
    ] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print everything as JSON, one object per agent.")] = False,
    everything: Annotated[
        bool, typer.Option("--all", help="Also print the communicators, agents, schedules and attributes.")
    ] = False,
) -> None:
    """Show the jobs of this host, and first what is wrong with them."""
    from theseus_py.agent.client import WHERE_AGENTS_RUN, find
    from theseus_py.agent.ipc.absence import find_absences
    from theseus_py.diagnosis.evidence import host_label
    from theseus_py.errors import TheseusError

    job = job or setting("THESEUS_JOB_ID")
    seen: set[str] = set()
    for agent in find():
        with agent:
            if job not in ("", agent.job):
                continue
            try:
                found = agent.status()
            except TheseusError as error:
                raise Failure(error.message) from error
        if as_json:
            out.print_json(json.dumps(found))
        else:
            show(found, with_log=agent.job not in seen, everything=everything)
        seen.add(agent.job)
    for absence in find_absences():
        if job not in ("", absence.job):
            continue
        if as_json:
            out.print_json(json.dumps({"job": absence.job, "host": absence.host, "healing_lost": absence.reason}))
        else:
            say(
                styled(
                    (f"job {absence.job}", "bold"),
                    f" on host {host_label(absence.host, socket.gethostname())}: no agent",
                )
            )
            _show_trouble("no healing:", absence.reason)
        seen.add(absence.job)
    if not seen:
        none = f"no agent of job '{job}' runs here" if job else "no agent runs here"
        raise Failure(f"{none}. {WHERE_AGENTS_RUN}")


def show(found: dict[str, Any], *, with_log: bool, everything: bool = False) -> None:
    """Prints one agent's status, what is wrong first. `with_log`: also what all agents of the job have in common."""
    troubles = trouble_lines(found, None if everything else _MOST_TROUBLES, of_job=with_log)
    state = ("needs attention", "bold yellow") if troubles else ("no fault found", "green")
    head = (f"job {found['job']}", "bold"), f" on host {host_name(found, found['host'])}"
    say(styled(*head, ": ", state) if troubles or with_log else styled(*head))
    events = event_lines(found, None if everything else _EVENTS) if with_log else []
    notes = note_lines(found, None if everything else _NOTES) if with_log else []
    for line in [*troubles, *notes, *map(styled, _fact_lines(found, with_log)), *events]:
        say(line)
    if everything:
        say(_log_line(found))
        _show_tables(found, with_log)


def _fact_lines(found: dict[str, Any], of_job: bool) -> list[str]:
    lines, hosts = [], found.get("hosts", ())
    if hosts and of_job:
        ranks, nics = sum(each["ranks"] for each in hosts), sum(len(each["nics"]) for each in hosts)
        pace = f"; {format_duration(1 / found['steps_per_second'])} a step" if found["steps_per_second"] else ""
        pace += " (a guess from the calls)" if pace and found.get("steps_guessed", True) else ""
        lines.append(f"  hosts: {len(hosts)}, ranks: {ranks}, NICs: {nics}{pace}")
    lines.append(f"  agent: {summary_of(found)}")
    if communicators := found["communicators"]:
        names = list(dict.fromkeys(row["schedule"] for each in communicators for row in each["schedules"]))
        more = f", and {len(names) - _SCHEDULES} more" if len(names) > _SCHEDULES else ""
        running = f", running {', '.join(names[:_SCHEDULES])}{more}" if names else ""
        lines.append(f"  communicators: {len(communicators)}{running}")
    lines += _priority_lines(found.get("priority", {}))
    if found.get("record"):
        lines.append(f"  record: {found['record']}")
    return lines


def _priority_lines(priority: dict[str, Any]) -> list[str]:
    from theseus_py.report.words import hermod

    lines = []
    if (highest := priority.get("levels", 1) - 1) > 0:
        lines.append(f"  LEVELLER: level {priority['level']}, where {highest} is the highest")
    if priority.get("hermod"):
        lines.append(f"  Hermod: {hermod(priority['hermod_gain'] and Gain(**priority['hermod_gain']))}")
    return lines


def _show_tables(found: dict[str, Any], with_log: bool) -> None:
    for part in parts_of(found["communicators"]):
        out.print(part)
    if not with_log:
        return
    if found["members"]:
        out.print(_members_of(found))
    if found["schedules"]:
        _show_table_of(found["schedules"], with_healing=False)
    if found["attributes"]:
        out.print(attr.table_of(found["attributes"]))


def _show_trouble(label: str, text: str) -> None:
    if text:
        say(trouble_line(label, text))


def _show_table_of(schedules: list[dict[str, Any]], *, with_healing: bool) -> None:
    """One fault adds a dozen schedules, which would bury the user's."""
    healing = (
        []
        if with_healing
        else [each for each in schedules if each["name"].startswith(HEALING_PREFIX) and not each["removed"]]
    )
    out.print(schedules_of([each for each in schedules if each not in healing]))
    if healing:
        say(f"Schedules published for healing: {len(healing)}. `theseus sched list --all` shows them.")


def show_schedules(schedules: list[dict[str, Any]], *, with_healing: bool) -> None:
    """Prints schedules, and why some cannot run."""
    _show_table_of(schedules, with_healing=with_healing)
    for each in schedules:
        _show_trouble(f"schedule '{each['name']}' cannot run:", each["problem"])


def summary_of(found: dict[str, Any]) -> str:
    """One line: whom the agent serves, and whether the job's agents can decide."""
    if not found["members"]:
        agreement = "it is waiting to learn of the job's other hosts"
    elif not found["has_quorum"]:
        agreement = "it has no quorum, since it reaches too few of the job's agents"
    elif found["leader"]:
        agreement = f"the job's agents are in contact, and the leader is on host {host_name(found, found['leader'])}"
    else:
        agreement = "the job's agents are electing a leader"
    return f"pid {found['pid']}, ranks on this host: {len(found['ranks'])}; {agreement}"


def _log_line(found: dict[str, Any]) -> str:
    if not found["log_id"]:
        return "  job log: none yet"
    behind = found["position"] - found["readable"]
    lag = f" ({behind} not readable yet)" if behind else ""
    return f"  job log: {found['log_id']:016x}, at position {found['position']}{lag}"


def _members_of(found: dict[str, Any]) -> Table:
    table = Table("host", "address", "votes", "reached")
    for each in found["members"]:
        table.add_row(
            host_name(found, each["host"]),
            each["address"],
            "yes" if each["votes"] else "follows",
            "yes" if each["connected"] else "no",
        )
    return table


def schedules_of(schedules: list[dict[str, Any]]) -> Table:
    """Schedules as a table; removed ones are left out."""
    table = Table("id", "schedule", "collective", "what", "usable", "score", "replaces")
    for each in schedules:
        if each["removed"]:
            continue
        what = each["algorithm"] or f"plan {each['plan_hash']:016x}"
        cells = (each["name"], each["collective"], what, each["usable"] or "always", each["score"] or "0")
        table.add_row(str(each["id"]), *cells, each["replaces"])
    return table
