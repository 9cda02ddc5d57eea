"""`leveller simulate`: what policies would do to jobs, without a cluster."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from leveller.cli.console import Failure, out, say, table_of
from theseus_common.files import naming, read_toml

EXAMPLES = ("two", "three", "cluster")
_MAX_BYTES = 4 << 20
_MAX_EVENTS = 10**7

#: Finite: TOML can say nan and inf.
Amount = Annotated[float, msgspec.Meta(ge=-1e30, le=1e30)]


class Transfer(msgspec.Struct, forbid_unknown_fields=True):
    """Bytes over named links."""

    path: list[str]
    bytes: Amount


class Phase(msgspec.Struct, forbid_unknown_fields=True):
    """Computing, then transfers with computing beside them."""

    compute: Amount = 0.0
    beside: Amount = 0.0
    transfers: list[Transfer] = []


class Job(msgspec.Struct, forbid_unknown_fields=True):
    """A job that repeats its phases."""

    name: str
    phases: list[Phase]
    start: Amount = 0.0
    weight: Amount = 1.0
    gpus: int = 1


class Scenario(msgspec.Struct, forbid_unknown_fields=True):
    """The file: capacities of links in bytes a second, and jobs."""

    links: dict[str, Amount]
    job: list[Job]


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("simulate")(simulate)


def simulate(
    file: Annotated[Path | None, typer.Argument(help="Links and jobs (TOML).", metavar="FILE")] = None,
    example: Annotated[str, typer.Option(help=f"Built-in scenario instead of a file: {', '.join(EXAMPLES)}.")] = "",
    seed: Annotated[int, typer.Option(help="Of --example cluster.", min=0)] = 0,
    duration: Annotated[
        float, typer.Option(help="Simulated seconds; 0: 300 times the longest iteration.", min=0.0)
    ] = 0.0,
    period: Annotated[
        float, typer.Option(help="Seconds between rankings; 0: at every iteration's end.", min=0.0)
    ] = 0.0,
    levels: Annotated[int, typer.Option(help="Levels of LEVELLER and Crux.", min=1, max=64)] = 6,
    slack: Annotated[
        bool, typer.Option(help="Give communication the lowest level while computation hides it.")
    ] = False,
    png: Annotated[
        Path | None, typer.Option(help="Plot the jobs' first iterations into this file.", metavar="FILE")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="As JSON.")] = False,
) -> None:
    """Simulate jobs on a shared network under LEVELLER, fair share, Crux and CASSINI, and show each job's R."""
    from leveller.core.baselines.cassini import Cassini
    from leveller.core.baselines.crux import Crux
    from leveller.core.baselines.fair import FairShare
    from leveller.core.levels import LowestRateFirst
    from leveller.core.model import LevelPolicy
    from leveller.sim import simulate as run
    from leveller.sim.optimum import bound, least_over_weight
    from leveller.sim.simulate import ideal_time

    jobs, capacities = _scenario(file, example, seed)
    longest = max(ideal_time(job, capacities) for job in jobs)
    policies: list[LevelPolicy] = [FairShare(), Crux(levels), Cassini(), LowestRateFirst(levels)]
    length = duration or 300 * longest
    shortest = min(ideal_time(job, capacities) for job in jobs)
    for what, seconds in (("the shortest iteration", shortest), ("--period", period or shortest)):
        if not length <= _MAX_EVENTS * seconds:
            raise ValueError(
                f"{length:g} s are more than {_MAX_EVENTS:,} times {what} ({seconds:g} s): choose a shorter --duration"
            )
    outcomes = {
        each.name: run(jobs, capacities, each, length, period=period, slack=slack, timeline=png is not None)
        for each in policies
    }
    limit = bound(jobs, capacities)
    if png is not None:
        from leveller.sim.draw import draw

        draw(png, outcomes, min(length, 6 * longest))
    if as_json:
        return say(
            json.dumps({"bound": limit, "rates": {name: each.rates for name, each in outcomes.items()}}, indent=1)
        )
    table = table_of("job", *outcomes, numbers=list(outcomes))
    for job in jobs if len(jobs) <= 20 else []:
        table.add_row(job.id, *(f"{each.rates[job.id]:.3f}" for each in outcomes.values()))
    table.add_row("lowest R", *(f"{each.least:.3f}" for each in outcomes.values()), style="bold")
    table.add_row("average R", *(f"{each.mean:.3f}" for each in outcomes.values()))
    weighted = any(job.weight != 1 for job in jobs)
    if weighted:
        table.add_row("lowest R / weight", *(f"{least_over_weight(jobs, each):.3f}" for each in outcomes.values()))
    out.print(table)
    most = f"{limit:.3f} times their weight" if weighted else f"{limit:.3f}"
    say(f"No schedule gives all jobs more than {most}. {length:g} s were simulated.")


def _scenario(file: Path | None, example: str, seed: int) -> tuple[list[Any], dict[str, float]]:
    from leveller.sim import examples
    from leveller.sim.clusters import generate

    if (file is None) == (not example):
        raise Failure(f"name a file, or one --example: {', '.join(EXAMPLES)}", exit_code=2)
    if file is not None:
        return _read(file)
    if example == "cluster":
        cluster = generate(seed)
        return list(cluster.jobs), dict(cluster.capacities)
    if example not in EXAMPLES:
        raise Failure(f"unknown example '{example}': choose {', '.join(EXAMPLES)}", exit_code=2)
    return (examples.two() if example == "two" else examples.three()), examples.LINK


def _read(file: Path) -> tuple[list[Any], dict[str, float]]:
    from leveller import sim

    with naming(file):
        said = read_toml(file, Scenario, _MAX_BYTES)
        if not said.job:
            raise ValueError("there is no [[job]]")
        if twice := [name for name, count in Counter(each.name for each in said.job).items() if count > 1]:
            raise ValueError(f"two jobs have one name: {twice[0]}")
        if bad := [name for name, capacity in said.links.items() if not capacity > 0]:
            raise ValueError(f"link {bad[0]} carries nothing")
        jobs = [
            sim.Job(
                each.name,
                [
                    sim.Phase(
                        phase.compute,
                        tuple(sim.Transfer(tuple(t.path), t.bytes) for t in phase.transfers),
                        phase.beside,
                    )
                    for phase in each.phases
                ],
                start=each.start,
                weight=each.weight,
                gpus=each.gpus,
            )
            for each in said.job
        ]
        for job in jobs:
            if missing := {link for path in job.paths() for link in path} - said.links.keys():
                raise ValueError(f"job {job.id} crosses link {min(missing)}, which is not among the links")
    return jobs, said.links
