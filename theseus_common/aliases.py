"""Keeps released interfaces as they were: the import path of a moved module, and the signature of an enum."""

from __future__ import annotations

import enum
import importlib
import sys
from collections.abc import Mapping
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from inspect import Signature

__all__ = ["IntEnum", "alias_modules"]


class _NamedParameters(enum.EnumMeta):
    @property
    def __signature__(cls) -> Signature:
        import inspect  # slow to import, and only a caller that has it already gets here

        return inspect.signature(cls.__call__)


class IntEnum(enum.IntEnum, metaclass=_NamedParameters):
    """An IntEnum whose signature names its parameters. From 3.12 on, Python takes `value=` but reports `(*values)`."""


class _AliasImporter:
    def __init__(self, moved: Mapping[str, str]) -> None:
        self._moved = moved

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in self._moved else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns what it finds in sys.modules afterwards, so both names share one module object.
        sys.modules[module.__name__] = importlib.import_module(self._moved[module.__name__])


def alias_modules(moved: Mapping[str, str]) -> None:
    """Makes an import of each key of `moved` return the module that its value names. Imports nothing until then."""
    sys.meta_path.append(_AliasImporter(moved))
