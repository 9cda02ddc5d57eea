"""Which of a process's modules are its models, and where their layers are in the whole job."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from torch import nn

from hermod.torch.auto.objects import COMPILED, DDP, MEGATRON_DDP, MEGATRON_LAYER, MODULE, STAGE, classes, only
from hermod.torch.data_parallel import is_sharded
from hermod.torch.layers import Layers


@dataclass(frozen=True)
class Model:
    """A module that runs once for each micro-batch. `all_layers` counts those of all stages."""

    module: nn.Module
    layers: Layers
    all_layers: int
    stages: int = 1


def find_models(objects: list[Any], optimizer: Any) -> list[Model]:
    """Returns models that share no parameter."""
    # Another thread may be building a module, or its constructor may have failed.
    modules = [each for each in only(objects, MODULE) if "_modules" in vars(each)]
    children = {id(child) for each in modules for child in each._modules.values()}
    roots = [each for each in modules if id(each) not in children]
    trained = {id(each) for group in optimizer.param_groups for each in group["params"]}
    candidates = [wrapper for root in roots for wrapper in _wrappers(root)]
    # Wrappers count without the optimizer, which may hold only copies of their parameters.
    candidates += [root for root in roots if trained & _parameters(root) and len(list(_wrappers(root))) != 1]
    candidates.sort(key=lambda each: -len(_parameters(each)))
    found = [_of_stage(each) for each in only(objects, STAGE)]
    taken = {parameter for each in found for parameter in _parameters(each.module)}
    for module in candidates:
        if taken.isdisjoint(own := _parameters(module)):
            taken |= own
            found.append(_of_module(module))
    return found


def _parameters(module: nn.Module) -> set[int]:
    return set(map(id, nn.Module.parameters(module)))


def _wrappers(module: nn.Module) -> Iterator[nn.Module]:
    """Yields the outermost parallel modules. A compiled one is watched from outside, where hooks still run."""
    inner: Any = module._orig_mod if isinstance(module, classes(COMPILED)) else module
    if isinstance(inner, classes(DDP, MEGATRON_DDP)) or is_sharded(inner):
        yield module
    else:
        for child in module.children():
            yield from _wrappers(child)


def _of_stage(stage: Any) -> Model:
    count = len(Layers(stage.submod).numbers) or 1
    layers = Layers(stage.submod, first=stage.stage_index * count)
    return Model(stage.submod, layers, count * stage.num_stages, stage.num_stages)


def _of_module(module: nn.Module) -> Model:
    # Megatron-Core numbers its layers over all stages, from 1. Its longest list may be one of experts.
    if own := only(module.modules(), MEGATRON_LAYER):
        config, layers = own[0].config, Layers(module, own, own[0].layer_number - 1)
        return Model(module, layers, config.num_layers, config.pipeline_model_parallel_size)
    layers = Layers(module)
    return Model(module, layers, layers.last + 1)
