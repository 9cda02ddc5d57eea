"""`hermod graph`: what a job computes and sends, and where its coflows meet."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from hermod.cli.console import out, say
from hermod.cli.job import Job, of_job

#: Up to this size --rank shows the whole graph's numbers; beyond it, those of one rank of each stage.
_QUICK_ACTIVITIES = 100_000


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("graph")(graph)


@of_job
def graph(
    job: Job,
    gbps: Annotated[float, typer.Option(help="NIC bandwidth in each direction, in Gb/s.")] = 100.0,
    whole: Annotated[bool, typer.Option(help="Build every rank, even if one per stage is representative.")] = False,
    rank: Annotated[int | None, typer.Option(help="List what this rank does, and what it waits for.")] = None,
    png: Annotated[Path | None, typer.Option(help="Draw it (.png or .svg).", metavar="FILE")] = None,
    as_json: Annotated[Path | None, typer.Option("--json", help="Write the graph.", metavar="FILE")] = None,
) -> None:
    """Show a job's training graph: computation, coflows, dependencies and contention."""
    from hermod.graph import text
    from hermod.graph.build import build, count_activities
    from hermod.graph.layout import alike, check
    from hermod.graph.overlap import meetings
    from hermod.graph.timeline import timeline

    check(job.model, job.layout)
    if rank is not None and not 0 <= rank < job.layout.ranks:
        raise ValueError(f"there is no rank {rank}: choose 0 to {job.layout.ranks - 1}")
    whole |= rank is not None and count_activities(job.model, job.layout) <= _QUICK_ACTIVITIES
    made = build(job.model, job.layout, job.gpu, representatives=not whole and alike(job.layout))
    times = timeline(made, gbps * 1e9 / 8)
    found = meetings(times) if rank is None or png is not None or as_json is not None else []
    for line in text.about(made, gbps):
        say(line)
    if rank is not None:
        say(text.waits(times, rank))
    else:
        out.print(text.traffic(made))
        out.print(text.drawn(times, out.width), no_wrap=True, crop=True)
        out.print(text.cases(times, found))
    say(
        f"An iteration takes {text.milliseconds(times.iteration_end())} if no coflow holds up another; "
        f"ranks compute {100 / (1 + times.bubble()):.0f} % of the time until the last gradient."
    )
    if png is not None:
        from hermod.graph.draw import draw

        draw(png, times, found)
    if as_json is not None:
        from hermod.graph.export import exported

        as_json.write_text(json.dumps(exported(times, found)))
