"""`theseus anytime`: gives a running job better schedules as a synthesiser finds them."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from theseus_common.units import format_duration
from theseus_py.cli.jobs import JobOption, agent_of

if TYPE_CHECKING:
    from theseus_py.anytime.publisher import Event
    from theseus_py.anytime.sources import Source

_NICENESS = 10


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("anytime")(anytime)


def anytime(  # lizard forgives: its parameters are the command's options
    topology: Annotated[
        Path | None,
        typer.Option("--topology", help="File that describes the links, as for theseus topo.", metavar="FILE"),
    ] = None,
    folder: Annotated[
        Path | None,
        typer.Option(
            "--folder",
            help="Try the schedules that an outside solver writes here. Ours runs too only with --topology.",
            metavar="FOLDER",
        ),
    ] = None,
    collective: Annotated[
        str | None, typer.Option("--collective", help="Synthesise only this collective (default: those in use).")
    ] = None,
    size: Annotated[
        str | None, typer.Option("--bytes", "-b", help="Size to synthesise for (default: the largest in use).")
    ] = None,
    root: Annotated[int, typer.Option("--root", min=0, help="Root of a Broadcast.")] = 0,
    ranks: Annotated[
        int | None, typer.Option("--ranks", min=2, help="Ranks of the communicator (default: the largest).")
    ] = None,
    time_limit: Annotated[
        float | None, typer.Option("--time-limit", min=0, help="Stop after this many seconds.", metavar="SECONDS")
    ] = None,
    wait: Annotated[
        float, typer.Option("--wait", min=0, help="Wait this long for the job to start.", metavar="SECONDS")
    ] = 0,
    as_json: Annotated[bool, typer.Option("--json", help="Print each event as one line of JSON.")] = False,
    job: JobOption = "",
) -> None:
    """Attach a synthesiser to a running job. The job tries each schedule, and keeps it only if it is faster."""
    from theseus_common.collectives import collective_named
    from theseus_common.units import parse_size
    from theseus_py.anytime.publisher import follow
    from theseus_py.anytime.sources import Folder, Synthesiser
    from theseus_py.anytime.verdicts import SYNTHESISED

    sources: list[Source] = [] if folder is None else [Folder(folder, ranks)]
    if topology is not None or folder is None:
        only = None if collective is None else collective_named(collective, SYNTHESISED)
        sources.append(Synthesiser(topology, ranks, only, None if size is None else parse_size(size), root))
    with agent_of(job, wait) as agent:
        for event in follow(agent, sources, time_limit):
            fields = {"time": time.time(), **dataclasses.asdict(event)}
            print(json.dumps(fields) if as_json else _in_words(event), flush=True)
            if event.kind == "published":
                _let_the_ranks_come_first()


def _let_the_ranks_come_first() -> None:
    """The first schedule brings most of the gain. Busy ranks would hold it up tenfold at this priority."""
    for thread in threading.enumerate():  # on Linux each has its own
        with contextlib.suppress(OSError):  # it has ended, or is nicer already
            os.setpriority(os.PRIO_PROCESS, thread.native_id or 0, _NICENESS)


def _in_words(event: Event) -> str:
    if event.kind == "ended":
        return "the job or its agent has ended"
    times = {"predicted": event.predicted, "bound": event.bound, "measured": event.measured, "best other": event.other}
    details = event.reason or ", ".join(f"{name} {format_duration(value)}" for name, value in times.items() if value)
    return f"{event.kind:<9} {event.name}{': ' if details else ''}{details}"
