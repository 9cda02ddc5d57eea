"""The command `leveller`. One file a command; this one puts them together."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from types import ModuleType

from flowsim._support.command import new_app, run_app
from leveller.cli import agent, controller, explain, run, simulate, status

#: Modules of this folder with a function register(app).
COMMANDS: tuple[ModuleType, ...] = (controller, agent, run, status, explain, simulate)

app = new_app("leveller", "Jobs that share a network make equal progress: controller, agents, what they do and why.")
for command in COMMANDS:
    command.register(app)


@app.callback()
def _about() -> None:
    """Jobs that share a network make equal progress: controller, agents, what they do and why."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs one command and exits: 0 done, 1 it failed, 2 it was asked for something impossible, 130 interrupted."""
    sys.exit(run_app(app, arguments))
