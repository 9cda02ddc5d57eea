"""The watch of a model whose program has not asked for one."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from hermod.tags import CoflowType, manual
from hermod.torch.auto.objects import MEGATRON_DDP, only
from hermod.torch.data_parallel import watch_ddp
from hermod.torch.layers import Layers
from hermod.torch.watch import Watch


class LightWatch(Watch):
    """Sets only the hooks that the job's order needs, and counts the forward passes that train."""

    def __init__(self, model: nn.Module, layers: Layers) -> None:
        self.passes = 0
        super().__init__(model, layers)
        for wrapper in only(model.modules(), MEGATRON_DDP):
            if wrapper.ddp_config.overlap_grad_reduce:  # it then sends buckets from the same nodes as torch's DDP
                watch_ddp(wrapper, wrapper.intra_dp_cp_group, layers, self._place_request, self._restore)

    def _hook_layers(self, layers: Layers) -> None:
        # Such hooks cost time, make compiled layers differ, and turn off the fused path of torch's transformer layers.
        if manual.order == "micro_batch":
            super()._hook_layers(layers)

    def _begin(self, *_: Any) -> None:
        self.passes += torch.is_grad_enabled()
        super()._begin()

    def _place_request(self, group: Any, type: CoflowType | None, layer: int) -> None:
        # A request's type would override the one that the program has bound.
        super()._place_request(group, None if group in manual.types else type, layer)
