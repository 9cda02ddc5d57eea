"""`theseus demo`: a job on virtual hosts that heals itself when a NIC gets slow."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from theseus_py.cli.console import Failure, core, out, styled
from theseus_py.cli.report import write_report

if TYPE_CHECKING:
    from theseus_py.demo.healing.run import Outcome

_RECORD = "record.jsonl"


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("demo")(demo)


def demo(
    quick: Annotated[bool, typer.Option("--quick", help="Run a shorter demo, of about half a minute.")] = False,
    folder: Annotated[
        Path, typer.Option("--output", "--out", help="Folder for the report, the plot and measurements.", metavar="DIR")
    ] = Path("build/demo"),
) -> None:
    """Show a training job that heals itself when a NIC gets slow.

    The demo trains on 4 virtual hosts x 4 NICs: one NIC gets slow midway, and the job recovers by itself. The same job
    then runs without healing, and the demo ends with the job's report. Neither root nor namespaces are needed.
    """
    core()
    _prepare(folder)
    outcome = _healing(quick)
    _write(folder, outcome)
    if outcome.record:
        out.print(styled(("\n2. What an operator learns afterwards", "bold"), f": theseus report {folder / _RECORD}"))
        (folder / _RECORD).write_bytes(outcome.record)
        write_report(folder / _RECORD, folder / "report.html")
    faults = outcome.faults()
    if faults:
        raise Failure("; ".join(faults))


def _prepare(folder: Path) -> None:
    """Detects an unwritable folder before the demo spends minutes."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "demo.json").touch()
    except OSError as error:
        raise ValueError(f"cannot write into {folder} (--output): {error.strerror}") from error


def _healing(quick: bool) -> Outcome:
    from theseus_py.demo.healing import report
    from theseus_py.demo.healing.run import QUICK, Timeline, run
    from theseus_py.demo.healing.screen import Screen
    from theseus_py.spawn import RankFailed

    out.print(styled(("1. A job that heals itself", "bold"), f": {report.setup_text()}"))
    try:
        with Screen(out) as screen:
            outcome = run(QUICK if quick else Timeline(), screen.look)
    except RankFailed as failure:
        raise Failure(str(failure), failure.output) from failure
    out.print(report.render(outcome))
    return outcome


def _write(folder: Path, outcome: Outcome) -> None:
    from theseus_py.demo.healing import report

    (folder / "demo.json").write_text(json.dumps({"healing": report.to_dict(outcome)}, indent=1) + "\n")
    report.write_trace(outcome, folder / "trace.json")
    if importlib.util.find_spec("matplotlib"):
        from theseus_py.demo.healing.picture import write_picture

        write_picture(outcome, folder / "healing.png")
        out.print(f"Picture: {folder / 'healing.png'}", soft_wrap=True)
    else:
        out.print("Left out, the picture: matplotlib is not installed (pip install matplotlib)")
    out.print(
        f"Numbers: {folder / 'demo.json'}   Trace with the switches marked (chrome://tracing, Perfetto): "
        f"{folder / 'trace.json'}",
        soft_wrap=True,
    )
