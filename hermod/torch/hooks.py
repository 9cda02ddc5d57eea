"""Hooks that take nothing from a model: it can still be compiled, exported, scripted, copied and saved."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

__all__ = ["Hook", "hook_module"]


class Hook:
    """Calls `action` in eager code alone: a compiler cannot trace the extension, and a tag is no part of a graph."""

    def __init__(self, action: Callable[..., None], *, arguments: bool = True) -> None:
        self._action = action
        self._arguments = arguments

    def __call__(self, *arguments: Any) -> None:
        if not torch.compiler.is_compiling():
            _run(self._action, arguments if self._arguments else ())

    def __reduce__(self) -> Any:
        """A copy does nothing: it would tag for the original's passes."""
        return Hook, (_nothing,)


def _nothing(*_: Any) -> None:
    pass


# After a graph break Dynamo would go on to trace the functions that eager code calls.
@torch.compiler.disable  # type: ignore[untyped-decorator]
def _run(action: Callable[..., None], arguments: tuple[Any, ...]) -> None:
    action(*arguments)


class _Table(OrderedDict[int, Any]):
    """A module's hooks. Calls of the module read items(); TorchScript, copies and pickles do not get ours."""

    def values(self) -> Any:
        return [hook for hook in super().values() if not isinstance(hook, Hook)]

    def __reduce__(self) -> Any:
        return OrderedDict, (), None, None, ((key, hook) for key, hook in self.items() if not isinstance(hook, Hook))


def hook_module(module: nn.Module, before: Callable[..., None], after: Callable[..., None]) -> list[RemovableHandle]:
    """Have `before` and `after` called around the module's forward pass, ahead of its other hooks."""
    for table in ("_forward_pre_hooks", "_forward_hooks"):
        # The handles of hooks that are there already refer to their table, so it cannot be exchanged then.
        if not getattr(module, table):
            module.__dict__[table] = _Table()
    return [
        module.register_forward_pre_hook(Hook(before), prepend=True),
        module.register_forward_hook(Hook(after), prepend=True, always_call=True),
    ]
