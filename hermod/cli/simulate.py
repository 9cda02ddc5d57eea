"""`hermod simulate`: the gain from ordering a job's coflows."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table

from hermod.cli.console import out, say
from hermod.cli.job import Job, of_job


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("simulate")(simulate)


@of_job
def simulate(
    job: Job,
    gbps: Annotated[float, typer.Option(help="NIC bandwidth in each direction, in Gb/s.")] = 100.0,
    cards: Annotated[int, typer.Option(help="NICs per server; 0: one per GPU.")] = 0,
    whole: Annotated[bool, typer.Option(help="Simulate every rank, even if one per stage is representative.")] = False,
    as_json: Annotated[Path | None, typer.Option("--json", help="Write the times.", metavar="FILE")] = None,
) -> None:
    """Simulate an iteration under fair sharing, EP over DP, DP by layer and Hermod, and show what GPUs wait for."""
    from hermod.graph import text
    from hermod.graph.build import build
    from hermod.graph.layout import alike
    from hermod.sim import POLICIES, Fabric
    from hermod.sim import simulate as run

    graph = build(job.model, job.layout, job.gpu, iterations=2, representatives=not whole and alike(job.layout))
    fabric = Fabric(gbps * 1e9 / 8, cards or None)
    outcomes = {policy.name: run(graph, fabric, policy) for policy in POLICIES}
    for line in text.about(graph, gbps):
        say(line)
    waits = {name: outcome.waits() for name, outcome in outcomes.items()}
    kinds = [kind for kind in next(iter(waits.values())) if any(each[kind] for each in waits.values())]
    shown = Table("", "ms", "speed", *(f"{kind} %" for kind in kinds), title="An iteration, and what GPUs wait for")
    for column in shown.columns[1:]:
        column.justify = "right"
    fair = next(iter(outcomes.values())).iteration
    for name, outcome in outcomes.items():
        shares = [f"{100 * waits[name][kind]:.1f}" for kind in kinds]
        shown.add_row(name, f"{outcome.iteration * 1e3:.4g}", f"{fair / outcome.iteration:.3f}", *shares)
    out.print(shown)
    if as_json is not None:
        times = {name: {"iteration": each.iteration, "waits": waits[name]} for name, each in outcomes.items()}
        as_json.write_text(json.dumps(times, indent=1) + "\n")
