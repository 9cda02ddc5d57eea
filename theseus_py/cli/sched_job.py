"""`theseus sched add|remove|list`: the schedules of a running job."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from theseus_common.collectives import PLANNED, collective_named, find_collective
from theseus_py.cli.console import Failure, core, say, warn
from theseus_py.cli.effect import Refused, WaitOption, await_effect
from theseus_py.cli.jobs import JobOption, agent_of
from theseus_py.cli.sched_source import load_source


def add(  # lizard forgives: its parameters are the command's options
    source: Annotated[
        str,
        typer.Argument(
            help="A plan file, MSCCL XML, MSCCL++ or TE-CCL JSON; FILE.py:function or MODULE:function of ResCCLang; "
            "a built-in algorithm (then every rank makes its own part).",
            metavar="FILE",
        ),
    ],
    usable: Annotated[
        str,
        typer.Option(
            "--policy",
            "--usable",
            help="Expression that says when the schedule may run (default: always).",
            metavar="EXPR",
        ),
    ] = "",
    score: Annotated[
        str,
        typer.Option("--score", help="Expression that scores the schedule; the highest score wins.", metavar="EXPR"),
    ] = "",
    replaces: Annotated[
        str,
        typer.Option(
            "--replaces", help="Schedule that this one takes precedence over at equal scores.", metavar="NAME"
        ),
    ] = "",
    name: Annotated[
        str, typer.Option("--name", help="Name of the schedule (default: the plan's name).", metavar="NAME")
    ] = "",
    collective: Annotated[
        str, typer.Option("--collective", help="Collective of a built-in algorithm: AllReduce, AllGather, ...")
    ] = "",
    root: Annotated[int, typer.Option("--root", help="Root of a built-in algorithm (-1: any).")] = -1,
    ranks: Annotated[
        int | None, typer.Option("--ranks", help="Number of ranks, for a ResCCLang program (default: 4).")
    ] = None,
    hosts: Annotated[int, typer.Option("--hosts", help="Number of hosts.")] = 1,
    rails: Annotated[int, typer.Option("--rails", help="Network rails per host.")] = 1,
    job: JobOption = "",
    wait: WaitOption = True,
    file_sizes: Annotated[
        bool,
        typer.Option(
            "--file-sizes/--all-sizes",
            help="Use the schedule only for the sizes that the file names (minBytes, maxBytes).",
        ),
    ] = True,
) -> None:
    """Publish a schedule to a running job. It is verified first; ranks switch at their next agreements."""
    from theseus_py.agent.client import plan_record

    fields: dict[str, Any]
    body: bytes | None = None
    if is_built_in(source) or find_collective(collective) == "AllToAllV":  # which has no plans
        fields = {"algorithm": source, "collective": _collective_name(collective), "root": root}
        name = name or source.replace(":", "-")
    else:
        loaded, _ = load_source(source, ranks, (hosts, rails), collective or None, "hpds")
        plan = loaded.plan
        if ranks is None and source.partition(":")[0].endswith(".py"):
            say(f"{source} is compiled for {plan.ranks} ranks; --ranks and --hosts give another shape")
        if collective and _collective_name(collective) != plan.collective:
            raise ValueError(f"{source} is a schedule for {plan.collective}, not for {_collective_name(collective)}")
        if file_sizes and loaded.size_policy:
            usable = f"{loaded.size_policy} and ({usable})" if usable else loaded.size_policy
            say(f"{source} names its sizes, so it is usable where {usable} (--all-sizes lifts that)")
        fields, body = plan_record(plan)
        name = name or plan.name
    fields |= {"kind": "schedule", "name": name, "usable": usable, "score": score, "replaces": replaces}
    with agent_of(job) as agent:
        if wait:
            _check_policies(fields, agent.status()["attributes"])
        agent.append(fields, body)
        try:
            remark = await_effect(agent, name) if wait else ""
        except Refused:
            agent.append({"kind": "removal", "name": name})
            raise
        say(f"schedule '{name}' is part of job '{agent.job}'{remark}")


def _check_policies(schedule: dict[str, Any], attributes: list[dict[str, Any]]) -> None:
    from theseus_py.agent.trouble import policy_fault

    values = {each["name"]: each["values"] for each in attributes}
    if fault := policy_fault(schedule, values):
        raise Failure(f"schedule '{schedule['name']}' could never run: {fault}")
    read = {name for which in ("usable", "score") if schedule[which] for name in core().check_policy(schedule[which])}
    for name in sorted(read - values.keys()):
        warn(f"the schedule is not usable until the agents have published '{name}'")


def remove(
    name: Annotated[str, typer.Argument(help="The schedule.", metavar="NAME")],
    job: JobOption = "",
    wait: WaitOption = True,
) -> None:
    """Remove a schedule from a running job. Requests that are running on it complete normally."""
    with agent_of(job) as agent:
        agent.append({"kind": "removal", "name": name})
        say(f"schedule '{name}' is removed from job '{agent.job}'{await_effect(agent) if wait else ''}")


def list_(
    job: JobOption = "",
    with_healing: Annotated[
        bool, typer.Option("--all", help="Also list the schedules that the agents publish for healing.")
    ] = False,
) -> None:
    """List the schedules of a running job."""
    from theseus_py.cli.status import show_schedules

    with agent_of(job) as agent:
        show_schedules(agent.status()["schedules"], with_healing=with_healing)


def is_built_in(source: str) -> bool:
    """Whether every rank can make the schedule by itself: a built-in algorithm, or a generator with its arguments."""
    from resccl._core import built_in_names

    return not Path(source).exists() and source.partition(":")[0] in {"healed", *(row[0] for row in built_in_names())}


def _collective_name(text: str) -> str:
    if not text:
        raise Failure("no collective given: pass --collective, since a built-in algorithm serves several", exit_code=2)
    return collective_named(text, (*PLANNED, "AllToAllV"))
