"""The command `resccl`. One file a command; this one puts them together."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from flowsim._support.command import new_app, run_app
from resccl.cli import compile, export, imports, show, simulate, tbs, verify

app = new_app("resccl", "Write collective algorithms, compile them to plans, prove them, look at them.")
for command in (compile, verify, imports, export, tbs, simulate, show):
    command.register(app)


@app.callback()
def _about() -> None:
    """Write collective algorithms, compile them to plans, prove them, look at them."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs one command and exits: 0 done, 1 it failed, 2 it was asked for something impossible, 130 interrupted."""
    sys.exit(run_app(app, arguments))
