"""The `theseus` command. Each subcommand has its own module."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import typer

from theseus_common.command import new_app, run_app
from theseus_py.cli import (
    agent,
    anytime,
    attr,
    check,
    demo,
    diagnose,
    env,
    explain,
    history,
    info,
    perf,
    report,
    run,
    sched,
    status,
    testbed,
    top,
    topo,
)

app = new_app(
    "theseus",
    "Collective communication for clusters, GPUs and laptops: a drop-in for NCCL.\n\n"
    "The settings that most jobs need, if any: THESEUS_NICS, THESEUS_DEVICE, THESEUS_JOB_ID, THESEUS_TIMEOUT, "
    "THESEUS_TUNE and THESEUS_DETERMINISTIC. 'theseus env' shows the values of all settings.",
)
_FIRST = (run, status, diagnose, report, perf)
_OTHERS = "More commands"
for command in (*_FIRST, demo, check, sched, anytime, attr, top, history, agent, testbed, topo, info, env, explain):
    command.register(app)
for single in app.registered_commands[len(_FIRST) :]:
    single.rich_help_panel = _OTHERS
for group in app.registered_groups:
    group.rich_help_panel = _OTHERS


@app.callback(invoke_without_command=True)
def _version(version: bool = typer.Option(False, "--version", help="Print the version and exit.")) -> None:
    if version:
        from theseus_py import __version__

        print(f"theseus {__version__}")
        raise typer.Exit


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs one command and exits with 0 (success), 1 (failure), 2 (invalid usage) or 130 (interrupted)."""
    sys.exit(run_app(app, arguments))
