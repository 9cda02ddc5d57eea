"""Where the commands print, and how they fail."""

from __future__ import annotations

import importlib
from types import ModuleType

from flowsim._support.command import Failure
from flowsim._support.console import err, out, say, styled, warn

__all__ = ["Failure", "core", "err", "out", "say", "styled", "warn"]


def core() -> ModuleType:
    """The native extension. Failure says how to get it where it is not built."""
    try:
        return importlib.import_module("theseus_py._core")
    except ImportError as error:
        raise Failure(f"the native library cannot be loaded ({error}); build it: pip install .") from error
