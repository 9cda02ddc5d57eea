"""Where the commands print, how they fail, and the options that several of them have."""

from __future__ import annotations

from typing import Annotated

import typer

from theseus_common.command import Failure
from theseus_common.console import err, out, say, table_of

__all__ = [
    "CollectiveOption",
    "Failure",
    "RootOption",
    "SchedulingOption",
    "SetOption",
    "SourceArgument",
    "TopologyOption",
    "err",
    "out",
    "say",
    "table_of",
]

SourceArgument = Annotated[
    str,
    typer.Argument(
        help="An algorithm: FILE.py[:function] (default: algorithm), MODULE:function, or the name of a built-in one.",
        metavar="SOURCE",
    ),
]
TopologyOption = Annotated[
    str,
    typer.Option(
        "--topology",
        "-t",
        help="Hosts x ranks per host, optionally x rails: 2x8, 2x8x4.",
        metavar="HxG[xR]",
    ),
]
CollectiveOption = Annotated[
    str | None, typer.Option("--collective", "-c", help="For a built-in algorithm: AllReduce, AllGather...")
]
RootOption = Annotated[int, typer.Option("--root", help="For a built-in algorithm with a root.")]
TreeOrderOption = Annotated[
    bool, typer.Option("--tree-order", help="Sums have the order of THESEUS_DETERMINISTIC=tree.")
]
SetOption = Annotated[
    list[str] | None, typer.Option("--set", help="A further argument of the function.", metavar="NAME=VALUE")
]
SchedulingOption = Annotated[
    str,
    typer.Option(
        "--scheduling", help="hpds, hpds_improved, round_robin, algorithm_level, stage_level or per_connection."
    ),
]
