"""The command `resccl`. One file a command; this one puts them together."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from resccl.cli import compile, export, imports, show, simulate, synth, tbs, verify
from theseus_common.command import new_app, run_app

app = new_app("resccl", "Write collective algorithms, compile them to plans, and verify and inspect them.")
for command in (compile, synth, verify, imports, export, tbs, simulate, show):
    command.register(app)


@app.callback()
def _about() -> None:
    """Write collective algorithms, compile them to plans, and verify and inspect them."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs one command and exits with 0 (success), 1 (failure), 2 (invalid usage) or 130 (interrupted)."""
    sys.exit(run_app(app, arguments))
