"""`theseus history`: the hosts and NICs that the records of many runs have found faulty."""

from __future__ import annotations

import json
import time
from datetime import datetime
from pathlib import Path
from typing import Annotated

import typer

from theseus_common.console import printable
from theseus_py.cli.console import say, warn
from theseus_py.cli.report import default_folder


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("history")(history)


def history(
    paths: Annotated[
        list[Path] | None,
        typer.Argument(help="Records, or folders of them (default: THESEUS_RECORD_DIR).", metavar="[PATH]..."),
    ] = None,
    job: Annotated[str, typer.Option("--job", help="Take only the runs of this job.", metavar="NAME")] = "",
    repaired: Annotated[
        list[str] | None,
        typer.Option(help="Ignore a host's faults before this local time. May be repeated.", metavar="HOST=TIME"),
    ] = None,
    exclude: Annotated[
        bool, typer.Option("--exclude", help="Print only the hosts to drain, as Slurm's --exclude takes them.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print everything as JSON.")] = False,
) -> None:
    """List the hosts to drain and the NICs to check, from the records of many runs."""
    from theseus_py.report.data import history_data
    from theseus_py.report.history import node_name
    from theseus_py.report.runs import history_of
    from theseus_py.report.text import history_text

    if exclude and as_json:
        raise ValueError("give --exclude or --json, not both")
    found = history_of(paths or [default_folder()], job, dict(sorted(map(_repair_of, repaired or ()))))
    for problem in found.problems:
        warn(printable(problem))
    if as_json:
        print(json.dumps(history_data(found), indent=2))
    elif exclude:
        nodes = {host: node_name(host) for host in found.hosts_to_drain}
        for host in (host for host, node in nodes.items() if node is None):
            warn(f"{host!r} should be drained, but is no node's name: give jobs their nodes' names in NCCL_HOSTID")
        print(",".join(sorted(filter(None, set(nodes.values())))))
    else:
        for line in history_text(found):
            say(line)


def _repair_of(text: str) -> tuple[str, float]:
    host, _, when = text.partition("=")
    try:
        seconds = datetime.fromisoformat(when).timestamp()
    except (ValueError, OverflowError):
        raise ValueError(f"--repaired {text!r}: expected a host and a time, as in node7=2026-12-29T14:30") from None
    if seconds > time.time():
        raise ValueError(f"--repaired {text!r}: that is in the future; give the time in this machine's time zone")
    return host, seconds
