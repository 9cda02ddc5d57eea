"""`resccl import FILE...`: schedules of other tools become plans of ours."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path
from typing import Annotated

import typer

from resccl.cli.console import Failure, out, say, table_of


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("import")(import_files)


def import_files(
    files: Annotated[
        list[Path], typer.Argument(help="MSCCL XML, MSCCL++ JSON, TE-CCL JSON; or folders of them.", metavar="FILE...")
    ],
    topology: Annotated[
        str | None,
        typer.Option("--topology", "-t", help="Topology, if a file holds an algorithm: 2x8.", metavar="HxG[xR]"),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="The plan of one file, or the folder for several.", metavar="PATH"),
    ] = None,
    verified: Annotated[bool, typer.Option("--verify/--no-verify", help="Prove each plan.")] = True,
) -> None:
    """Import and verify schedules, and write them as plans. Rejected files are listed with the reason.

    Exits with 1 if any file is rejected; the others are still written.
    """
    from resccl.cli.source import load_plan, write_plan
    from resccl.errors import ResCCLError
    from resccl.topology import Topology

    where = Topology.parse(topology) if topology else None
    several = len(files) > 1 or files[0].is_dir()
    table = table_of("file", "format", "collective", "ranks", "TBs", "verdict", numbers=["ranks", "TBs"])
    notes: list[str] = []
    refused = 0
    sources = _expanded(files)
    targets = _targets(sources, output, several) if output is not None else {}
    names = Counter(file.name for file in sources)
    for file in sources:
        name = file.name if names[file.name] == 1 else str(file)
        try:
            loaded = load_plan(file, where)
            if verified:
                loaded.plan.verify()
        except (ResCCLError, ValueError, OSError) as error:
            refused += 1
            table.add_row(name, "", "", "", "", f"refused: {error}")
            continue
        plan = loaded.plan
        notes += [f"{name}: {note}" for note in loaded.notes]
        row = (loaded.format, plan.collective, str(plan.ranks), str(plan.thread_blocks))
        table.add_row(name, *row, "right" if verified else "not verified")
        if file in targets:
            if several:
                targets[file].parent.mkdir(parents=True, exist_ok=True)
            write_plan(loaded, targets[file])
            if several and targets[file].stem != file.stem:
                notes.append(f"{name}: written as {targets[file]}, since another file has the same name")
            if targets[file].suffix != ".xml" and (sizes := loaded.size_policy):
                notes.append(f"{name}: a plan holds no range of sizes: publish it with --policy '{sizes}'")
    out.print(table)
    for note in notes:
        say(f"note: {note}")
    if refused:
        raise Failure(f"{refused} file{'s' if refused > 1 else ''} refused")


def _expanded(files: list[Path]) -> list[Path]:
    """Return the files, and those in the folders: all but hidden ones and pages for people."""
    found: list[Path] = []
    for file in files:
        inside = sorted(each for each in file.iterdir() if each.is_file()) if file.is_dir() else [file]
        found += [
            each for each in inside if not file.is_dir() or not (each.name.startswith(".") or each.suffix == ".md")
        ]
    if not found:
        raise ValueError(f"{files[0]}: there is no file in it")
    return list({file.resolve(): file for file in found}.values())


def _targets(files: list[Path], output: Path, several: bool) -> dict[Path, Path]:
    """Return where each plan goes. Files of one stem are told apart by their paths: ndv4-ring.xml.plan."""
    if not several:
        return {files[0]: output}
    alike: dict[str, list[Path]] = {}
    for file in files:
        alike.setdefault(file.stem.casefold(), []).append(file)
    targets: dict[Path, Path] = {}
    for group in alike.values():
        common = os.path.commonpath([os.path.abspath(file.parent) for file in group])
        for file in group:
            stem = file.stem if len(group) == 1 else os.path.relpath(file, common).replace(os.sep, "-")
            targets[file] = output / f"{stem}.plan"
    owner = {file.resolve(): file for file in files}
    for file, target in targets.items():
        if (other := owner.setdefault(target.resolve(), file)) != file:
            raise ValueError(
                f"the plan of {file} would overwrite {other} or its plan: rename one, or choose another -o"
            )
    return targets
