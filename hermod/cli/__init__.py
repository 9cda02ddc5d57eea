"""The command `hermod`. Each module of this folder that has a function register(app) adds its commands."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from pkgutil import iter_modules

from theseus_common.command import new_app, run_app

app = new_app("hermod", "Inside a training job, the coflow that a GPU waits for goes first.")
for _module in sorted(each.name for each in iter_modules(__path__)):
    if _register := getattr(import_module(f"{__name__}.{_module}"), "register", None):
        _register(app)


@app.callback()
def _about() -> None:
    """Inside a training job, the coflow that a GPU waits for goes first."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs one command and exits with 0 (success), 1 (failure), 2 (invalid usage) or 130 (interrupted)."""
    sys.exit(run_app(app, arguments))
