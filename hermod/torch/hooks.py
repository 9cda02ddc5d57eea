"""Hooks that take nothing from a model: it can still be compiled, exported, scripted, copied and saved."""

from __future__ import annotations

import weakref
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

__all__ = ["Hook", "fsdp_units", "hook_module"]


class Hook:
    """Calls `action` in eager code alone: a compiler cannot trace the extension, and a tag is no part of a graph."""

    __torch_unserializable__ = True  # or saving a model's output warns of its hook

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
        return [hook for _, hook in self.items() if not isinstance(hook, Hook)]

    def __reduce__(self, *_: Any) -> Any:
        return OrderedDict, (), None, None, ((key, hook) for key, hook in self.items() if not isinstance(hook, Hook))


def fsdp_units(module: Any) -> list[Any]:
    """Returns the sets of parameters that a sharded module gathers together."""
    state = module._get_fsdp_state()
    units = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [each for each in units if each is not None]


def hook_module(module: nn.Module, before: Callable[..., None], after: Callable[..., None]) -> list[RemovableHandle]:
    """Have `before` and `after` called around the module's forward pass, ahead of its other hooks."""
    for table in ("_forward_pre_hooks", "_forward_hooks"):
        hooks = getattr(module, table)
        if not hooks:
            module.__dict__[table] = _Table()
        elif type(hooks) is OrderedDict:
            # The handles of its hooks refer to this table, so it stays and gets the methods as attributes.
            weak: Any = weakref.proxy(hooks)
            vars(hooks).update(values=partial(_Table.values, weak), __reduce_ex__=partial(_Table.__reduce__, weak))
    return [
        module.register_forward_pre_hook(Hook(before), prepend=True),
        module.register_forward_hook(Hook(after), prepend=True, always_call=True),
    ]
