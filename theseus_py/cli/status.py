"""`theseus status`: what runs on this host, and what its agents agree on."""

from __future__ import annotations

import json
from typing import Annotated, Any

import typer
from rich.table import Table

from theseus_py.cli import attr
from theseus_py.cli.communicators import parts_of
from theseus_py.cli.console import Failure, out, say, styled
from theseus_py.cli.top import slow_nic_lines
from theseus_py.settings import setting


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("status")(status)


def status(
    job: Annotated[
        str, typer.Option("--job", help="Name of the job (default: THESEUS_JOB_ID, or all jobs).", metavar="NAME")
    ] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print everything as JSON, one object per agent.")] = False,
) -> None:
    """Show the jobs of this host: agents, quorum, communicators, log, schedules, attributes."""
    from theseus_py.agent.client import find
    from theseus_py.agent.ipc.absence import find_absences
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
            show(found, with_log=agent.job not in seen)
        seen.add(agent.job)
    for absence in find_absences():
        if job not in ("", absence.job):
            continue
        if as_json:
            out.print_json(json.dumps({"job": absence.job, "host": absence.host, "healing_lost": absence.reason}))
        else:
            say(styled((f"job {absence.job}", "bold"), f" on host {absence.host}: no agent"))
            _show_trouble("no healing:", absence.reason)
        seen.add(absence.job)
    if not seen:
        raise Failure(f"no agent of job '{job}' runs here" if job else "no agent runs here: no job has started one")


def show(found: dict[str, Any], *, with_log: bool) -> None:
    """Prints one agent's status. Schedules and attributes are printed once per job, since its agents share them."""
    out.print(styled((f"job {found['job']}", "bold"), f" on host {found['host']}: {summary_of(found)}"))
    _show_trouble("frozen:", found["frozen"])
    _show_trouble("no healing:", found.get("healing_lost", ""))  # a job may run an older agent
    for warning in found.get("warnings", ()):
        _show_trouble("warning:", warning)
    for line in slow_nic_lines(found):
        say(line)
    if found["missing_plans"]:
        out.print(f"  waits for plans: {', '.join(found['missing_plans'])}")
    for part in parts_of(found["communicators"]):
        out.print(part)
    if not with_log:
        return
    if found["members"]:
        out.print(_members_of(found))
    if found["schedules"]:
        show_schedules(found["schedules"])
    if found["attributes"]:
        out.print(attr.table_of(found["attributes"]))


def _show_trouble(label: str, text: str) -> None:
    if text:
        say(styled((f"  {label}", "bold yellow"), f" {text}"))


def show_schedules(schedules: list[dict[str, Any]]) -> None:
    """Prints schedules, and why some cannot run."""
    out.print(schedules_of(schedules))
    for each in schedules:
        _show_trouble(f"schedule '{each['name']}' cannot run:", each.get("problem", ""))


def summary_of(found: dict[str, Any]) -> str:
    """One line: agreement, log, ranks."""
    if not found["members"]:
        agreement = "waiting for the member list"
    elif not found["has_quorum"]:
        agreement = "no quorum"
    else:
        agreement = f"quorum, leader {found['leader']}" if found["leader"] else "quorum, no leader yet"
    log = f"log {found['log_id']:016x} at {found['position']}" if found["log_id"] else "no log yet"
    behind = found["position"] - found["readable"]
    lag = f" ({behind} not readable yet)" if behind else ""
    return f"{agreement}; {log}{lag}; {len(found['ranks'])} rank processes; agent {found['pid']}"


def _members_of(found: dict[str, Any]) -> Table:
    table = Table("host", "address", "votes", "reached")
    for each in found["members"]:
        table.add_row(
            each["host"], each["address"], "yes" if each["votes"] else "follows", "yes" if each["connected"] else "no"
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
