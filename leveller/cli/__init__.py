"""The `leveller` command. Each subcommand has its own module."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from types import ModuleType

from leveller.cli import agent, check, compare, controller, explain, run, simulate, status
from theseus_common.command import new_app, run_app

#: Modules of this folder with a function register(app).
COMMANDS: tuple[ModuleType, ...] = (controller, agent, check, run, status, explain, compare, simulate)

app = new_app(
    "leveller", "Give jobs that share a network equal progress: run the controller and agents, and inspect them."
)
for command in COMMANDS:
    command.register(app)


@app.callback()
def _about() -> None:
    """Give jobs that share a network equal progress: run the controller and agents, and inspect them."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs one command and exits with 0 (success), 1 (failure), 2 (invalid usage) or 130 (interrupted)."""
    sys.exit(run_app(app, arguments))
