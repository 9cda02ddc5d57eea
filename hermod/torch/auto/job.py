"""Searches at an optimizer's first step, when the model is complete, and reports at its second."""

from __future__ import annotations

import gc
import weakref
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from hermod import _core
from hermod.tags import manual, runs_on_theseus
from hermod.torch.auto.comparison import Comparison
from hermod.torch.auto.light_watch import LightWatch
from hermod.torch.auto.models import Model, find_models
from hermod.torch.auto.objects import MESH, MODULE, STAGE, alive
from hermod.torch.auto.roles import bind_roles, describe, find_roles
from hermod.torch.watch import watched

_MOST_SEARCHES = 16  # a program may make an optimizer for each step, or for each parameter
_CLASSES = 8  # as hermod.configure


@dataclass(frozen=True)
class _Shape:
    name: str
    layers: int
    stages: int


@dataclass(frozen=True)
class _Found:
    names: str
    largest: _Shape
    groups: str
    watches: list[LightWatch]


class Job:
    """The search in one process. It never communicates, so ranks may step at different times or not at all."""

    def __init__(self) -> None:
        self._optimizers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._models: weakref.WeakKeyDictionary[torch.nn.Module, _Shape] = weakref.WeakKeyDictionary()
        self._searches = self._waited = self._passes = 0
        self._found: _Found | None = None
        self._comparison = Comparison()

    def after_step(self, optimizer: Any) -> list[str | None]:
        """Returns what to tell the user. It is not called again once it has raised."""
        try:
            return [self._follow(optimizer), self._comparison.after_step()]
        except Exception:
            self._comparison.finish()
            raise

    def finish(self) -> list[str | None]:
        """Returns the reports that are still due at the process's exit."""
        return [self._configure(), self._comparison.finish()]

    def _follow(self, optimizer: Any) -> str | None:
        if id(optimizer) not in self._optimizers and self._searches < _MOST_SEARCHES:
            self._optimizers[id(optimizer)] = optimizer
            self._searches += 1
            obstacle = self._search(optimizer)
            return f"does nothing: {obstacle}" if obstacle and self._searches == 1 else None
        if self._found is None:
            return None
        # An optimizer that calls its base class comes here twice in a step. Compiled passes are never counted.
        self._waited += 1
        return self._configure() if self._waited > 1 or any(each.passes for each in self._found.watches) else None

    def _configure(self) -> str | None:
        """Sets the job's shape, and returns the report that is still due."""
        found, self._found, self._waited = self._found, None, 0
        if found is None:
            return None
        passes = self._passes = max([self._passes, *(each.passes for each in found.watches)])
        layers, stages = found.largest.layers, found.largest.stages
        shape = f"layers {layers}, stages {stages}, micro-batches {passes or 'not counted'}"
        if manual.order is None:
            _core.configure(passes or 1, layers, stages, _CLASSES, False)
        kept = "; the program's own configure() applies" if manual.order else ""
        return f"found {found.names} ({shape}); groups: {found.groups}{kept}"

    def _search(self, optimizer: Any) -> str | None:
        """Tags the models that are new. Returns why it cannot."""
        if not dist.is_initialized():
            return "torch.distributed is not initialised"
        if torch._C._current_graph_task_id() != -1:
            return "the optimizer steps inside the backward pass; call hermod.torch.watch(model)"
        objects = alive(MODULE, STAGE, MESH)
        models = [each for each in find_models(objects, optimizer) if each.module not in self._models]
        if not models:
            return "found no model" + ("; gc.freeze() may have hidden it" if gc.get_freeze_count() else "")
        # A further optimizer may train only a small module beside the model.
        modules = [*self._models, *(each.module for each in models)]
        roles = find_roles(objects, modules)
        if not roles:
            return "no group of several ranks has a known role; name them with hermod.bind"
        if not any(map(runs_on_theseus, roles)):
            return "the job's groups do not run on Theseus; for gloo, add --replace-gloo"
        bind_roles(roles, modules)
        self._watch(models, describe(roles))
        return None

    def _watch(self, models: list[Model], groups: str) -> None:
        taken = {id(each) for model in watched for each in model.parameters()}
        free = [each for each in models if taken.isdisjoint(map(id, each.module.parameters()))]
        with torch.enable_grad():  # an optimizer may step without it, and parameters then show no autograd nodes
            watches = [LightWatch(each.module, each.layers) for each in free]
        if not self._models:  # the earlier ones are gone
            self._passes = 0
        for each in models:
            name = type(each.module).__name__ + ("" if each in free else ", which is watched already")
            self._models[each.module] = _Shape(name, each.all_layers, each.stages)
        shapes = list(self._models.values())
        names = " and ".join(sorted({each.name for each in shapes}))
        watches += self._found.watches if self._found else []
        self._found = _Found(names, max(shapes, key=lambda each: each.layers), groups, watches)
