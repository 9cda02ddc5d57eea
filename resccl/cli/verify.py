"""`resccl verify FILE`: is a plan right, whatever the interleaving? If not, the run that shows it."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from resccl.cli.console import Failure, TreeOrderOption, say

_MAX_LINES = 40


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("verify")(verify)


def verify(
    file: Annotated[Path, typer.Argument(help="A plan, or a schedule of another tool.", metavar="FILE")],
    slots: Annotated[int, typer.Option("--slots", help="Messages that a connection holds; 0: rendezvous.", min=0)] = 8,
    topology: Annotated[
        str | None,
        typer.Option(
            "--topology", "-t", help="Topology, for an algorithm or for --deterministic: 2x8.", metavar="HxG[xR]"
        ),
    ] = None,
    any_count: Annotated[
        bool, typer.Option("--any-count", help="For every count, not only those that divide into equal chunks.")
    ] = False,
    equal_bits: Annotated[
        bool, typer.Option("--equal-bits/--any-order", help="All ranks reduce a chunk in one order.")
    ] = True,
    deterministic: Annotated[
        bool, typer.Option("--deterministic", help="Sums have the order of THESEUS_DETERMINISTIC=1 on the topology.")
    ] = False,
    tree_order: TreeOrderOption = False,
    most_blocks: Annotated[int, typer.Option("--max-tbs", help="Thread blocks that a rank may have; 0: any.")] = 0,
    full: Annotated[bool, typer.Option("--full", help="Print the whole interleaving.")] = False,
) -> None:
    """Verify a plan: correct results, no race and no deadlock, for any number of micro-batches.

    Exits with 1 if the plan is rejected.
    """
    from resccl.cli.source import load_plan
    from resccl.errors import VerificationError
    from resccl.topology import Topology

    where = Topology.parse(topology) if topology else None
    if deterministic and tree_order:
        raise ValueError("--deterministic and --tree-order are two different orders; give one of them")
    if deterministic and where is None:
        raise ValueError("--deterministic needs --topology, since the order depends on which ranks share a host")
    hosts = where.host_of_rank if deterministic and where is not None else ()
    loaded = load_plan(file, where, tree_order=tree_order)
    for note in loaded.notes:
        say(f"note: {note}")
    plan = loaded.plan
    try:
        plan.verify(
            slots=slots,
            equal_bits=equal_bits,
            any_count=any_count,
            max_thread_blocks=most_blocks,
            fixed_order="tree" if tree_order else hosts,
        )
    except VerificationError as refusal:
        from resccl.refusal import lines_of

        lines = lines_of(plan, refusal)
        if not full and len(lines) > _MAX_LINES:
            left = len(lines) - _MAX_LINES
            lines = [lines[0], f"... {left} earlier instructions (--full prints them)", *lines[-_MAX_LINES + 1 :]]
        raise Failure(f"{file}: {refusal}", lines) from refusal
    say(
        f"right: {plan.name}, {plan.collective} over {plan.ranks} ranks, {plan.thread_blocks} TBs, "
        f"with {slots} slots a connection, in place and out of place"
        + (f", in the order of THESEUS_DETERMINISTIC on {topology}" if hosts else "")
        + (", in the order of THESEUS_DETERMINISTIC=tree" if tree_order else "")
    )
