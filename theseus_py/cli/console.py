"""Output and errors of the commands."""

from __future__ import annotations

import importlib
from types import ModuleType

from theseus_common.command import Failure
from theseus_common.console import err, out, say, styled, warn

__all__ = ["Failure", "core", "err", "out", "say", "styled", "warn"]


def core() -> ModuleType:
    """Returns the native extension. Raises Failure with build instructions if it is missing."""
    try:
        return importlib.import_module("theseus_py._core")
    except ImportError as error:
        raise Failure(f"the native library cannot be loaded ({error}); build it: pip install .") from error
