"""Data-parallel traffic: DDP's buckets, and what FSDP2 gathers and scatters."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.autograd.graph import get_gradient_edge
from torch.nn.parallel import DistributedDataParallel

from hermod import _core
from hermod.tags import bind
from hermod.torch.hooks import Hook
from hermod.torch.layers import Layers

__all__ = ["watch_ddp", "watch_fsdp"]


def watch_ddp(model: DistributedDataParallel, layers: Layers, place: Callable[[int | None], None]) -> None:
    """Lets each bucket of gradients say which layer will need it first.

    DDP sends a bucket from a hook on the autograd node of the bucket's last gradient, which is that of its lowest
    layer. `place` is called with a parameter's layer before that hook, and with None after it. The model's one
    communication hook stays free, and DDP's arithmetic its own.
    """
    for parameter in model.parameters():
        if parameter.requires_grad:
            node = get_gradient_edge(parameter).node
            node.register_prehook(Hook(partial(place, layers.lowest([parameter])), arguments=False))
            node.register_hook(Hook(partial(place, None), arguments=False))


class _Memory:
    """Where FSDP2 puts what it sends and receives: where it does by itself."""

    def __init__(self, layer: int) -> None:
        self._layer = layer

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)


class _Gather(_Memory):
    """Parameters, just before their layer computes. That may be another layer than the one that asks for them."""

    def __call__(self, output_tensor: Any, input_tensor: Any, group: Any, async_op: bool = False) -> Any:
        with _core.coflow(type="param", layer=self._layer):
            return dist.all_gather_into_tensor(output_tensor, input_tensor, group=group, async_op=async_op)


class _Scatter(_Memory):
    """Gradients, which are not needed until the layer's parameters are updated for the next iteration."""

    def __call__(self, output_tensor: Any, input_tensor: Any, group: Any, op: Any, async_op: bool = False) -> Any:
        with _core.coflow(type="dp", layer=self._layer):
            return dist.reduce_scatter_tensor(output_tensor, input_tensor, op=op, group=group, async_op=async_op)


def watch_fsdp(model: nn.Module, layers: Layers) -> None:
    """Lets each module that fully_shard() was called on say of which layer its parameters are.

    Before torch had hooks for that (set_custom_all_gather), its groups count as gathering parameters altogether.
    """
    # By the name of its class, since that has a public module only from torch 2.6 on.
    sharded: list[Any] = [
        each for each in model.modules() if "FSDPModule" in (cls.__name__ for cls in type(each).__mro__)
    ]
    inside = {id(parameter): each for each in sharded for parameter in each.parameters()}
    for module in sharded:
        own = [parameter for parameter in module.parameters() if inside[id(parameter)] is module]
        if not own:
            continue
        mesh = own[0].device_mesh
        if hasattr(module, "set_custom_all_gather"):
            module.set_custom_all_gather(_Gather(layers.lowest(own)))
            module.set_custom_reduce_scatter(_Scatter(layers.lowest(own)))
        else:
            bind(mesh.get_group(mesh.ndim - 1), "param")
        if mesh.ndim > 1:  # replicas of the shards, too: their sums of gradients have a group of their own
            bind(mesh.get_group(0), "dp")
