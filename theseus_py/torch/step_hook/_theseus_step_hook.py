"""Follows the optimizers' steps and the captures of CUDA graphs in a Python that lacks Theseus.

`theseus run` appends this folder to PYTHONPATH, where torch finds the entry point. Unlike a sitecustomize, that hides
none of the user's files, and runs nothing in a process without torch.

The job's Python may be older than Theseus requires. It must be able to load this file, but loads no other of ours.
"""

import importlib.util
import os
import sys
import warnings
from pathlib import Path
from typing import Any


def autoload() -> None:
    """Never raises: an import of torch must not fail because of us."""
    if sys.version_info < (3, 12):
        if os.environ.get("HERMOD_AUTO") == "1":
            print("hermod: does nothing, because the job's Python is older than 3.12", file=sys.stderr)
        return
    try:
        _provide("theseus_common")
        importlib.import_module("theseus_common.steps").steps.hook_optimizers()
        importlib.import_module("theseus_common.captures").announce_captures()
        if os.environ.get("HERMOD_AUTO") == "1":
            importlib.import_module("theseus_common.hermod_start").start(_load_hermod)
    except Exception as error:
        warnings.warn(f"Theseus cannot follow PyTorch's steps and graphs: {error}", stacklevel=2)


def _load_hermod() -> Any:
    _provide("hermod")
    return importlib.import_module("hermod.torch.auto.job").Job()


def _provide(name: str) -> None:
    """Imports one package of ours. Their folder may hold another Python's packages, so it stays out of sys.path."""
    if importlib.util.find_spec(name) is None:
        spec = importlib.util.spec_from_file_location(name, Path(__file__).parents[3] / name / "__init__.py")
        assert spec is not None and spec.loader is not None
        sys.modules[name] = importlib.util.module_from_spec(spec)
        try:
            spec.loader.exec_module(sys.modules[name])
        except ImportError as error:
            del sys.modules[name]
            raise ImportError(f"{sys.executable} cannot load {name}: install Theseus there") from error
