"""Loads the torch backend right after torch, in a process that has THESEUS_REPLACE_GLOO in its environment.

torch 2.4 loads no extensions, and later releases can be told not to; gloo would then stay without a word. This file is
installed beside the package, with the .pth file that imports it, because importing theseus_py before torch would also
replace NCCL.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


class _AfterTorch:
    """Finds torch as the other finders do, and extends its loader."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != "torch":
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (each.find_spec(name, path, target) for each in later if hasattr(each, "find_spec"))
        spec = next(filter(None, specs), None)
        loader: Any = spec and spec.loader
        if hasattr(loader, "exec_module"):
            execute = loader.exec_module

            def execute_and_load(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == "torch":
                    importlib.import_module("theseus_py.torch").autoload()

            loader.exec_module = execute_and_load
        return spec


sys.meta_path.insert(0, _AfterTorch())
