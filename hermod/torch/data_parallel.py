"""Data-parallel traffic: DDP's buckets, and what FSDP2 gathers and scatters."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any

from torch import nn
from torch.autograd.graph import get_gradient_edge

from hermod.tags import CoflowType
from hermod.torch.hooks import Hook, fsdp_units
from hermod.torch.layers import Layers

__all__ = ["fsdp_groups", "is_sharded", "tags_fsdp_requests", "watch_ddp", "watch_fsdp"]

# Takes the group, the type and the layer of the requests that follow.
Place = Callable[[Any, CoflowType, int], None]


def watch_ddp(model: nn.Module, group: Any, layers: Layers, place: Place, restore: Callable[[], None]) -> None:
    """Lets each bucket of gradients say which layer will need it first.

    DDP sends a bucket from a hook on the autograd node of the bucket's last gradient, which is that of its lowest
    layer. `place` is called with a parameter's layer before that hook, and `restore` after it. The model's one
    communication hook stays free, and DDP's arithmetic its own.
    """
    for parameter in model.parameters():
        if parameter.requires_grad:
            node = get_gradient_edge(parameter).node
            node.register_prehook(Hook(partial(place, group, "dp", layers.lowest([parameter])), arguments=False))
            node.register_hook(Hook(restore, arguments=False))


class _Tagged:
    """FSDP2's own all-gather or reduce-scatter, with its layer. That may not be the layer that asks for it."""

    def __init__(self, inner: Any, place: Callable[[], None], restore: Callable[[], None]) -> None:
        self.inner: Any = inner.inner if isinstance(inner, _Tagged) else inner
        self.allocate = inner.allocate
        self._place, self._restore = Hook(place), Hook(restore)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """FSDP2 checks with isinstance whether memory is symmetric, and whether the program may change that."""
        return type(self.inner)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """A copy is not tagged."""
        return copy, (self.inner,)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        self._place()
        try:
            return self.inner(*arguments, **keywords)
        finally:
            self._restore()


def is_sharded(module: nn.Module) -> bool:
    """By the name of its class, since that has a public module only from torch 2.6 on."""
    return any(each.__name__ == "FSDPModule" for each in type(module).__mro__)


def fsdp_groups(model: nn.Module) -> list[tuple[Any, CoflowType]]:
    """Returns the groups of shards and of replicas. A parameter's mesh would also hold tensor-parallel groups."""
    roles: dict[str, CoflowType] = {"shard_process_group": "param", "replicate_process_group": "dp"}
    meshes = [unit.mesh_info for module in filter(is_sharded, model.modules()) for unit in fsdp_units(module)]
    return [(getattr(mesh, name), role) for mesh in meshes for name, role in roles.items() if hasattr(mesh, name)]


def tags_fsdp_requests(model: nn.Module) -> bool:
    """Returns whether this torch has the collectives that `watch_fsdp` wraps."""
    units = (unit for module in filter(is_sharded, model.modules()) for unit in fsdp_units(module))
    return all(hasattr(unit, "_all_gather_comm") for unit in units)


def watch_fsdp(model: nn.Module, layers: Layers, place: Place, restore: Callable[[], None]) -> None:
    """Lets each module that fully_shard() was called on say of which layer its parameters and gradients are."""
    roles: dict[str, CoflowType] = {"_all_gather_comm": "param", "_reduce_scatter_comm": "dp"}
    for module in filter(is_sharded, model.modules()):
        for unit in fsdp_units(module):
            group = getattr(unit.mesh_info, "shard_process_group", None)
            layer = layers.lowest(each.sharded_param for each in unit.fsdp_params)
            for name, role in roles.items():
                inner = getattr(unit, name, None)  # older releases have none
                if inner is not None:
                    setattr(unit, name, _Tagged(inner, partial(place, group, role, layer), restore))
