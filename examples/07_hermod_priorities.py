"""Let Hermod tag a mixture-of-experts model, so that its all-to-alls go before its gradients."""

from typing import Any, cast

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import hermod.torch

dist.init_process_group("theseus")
experts = cast(dist.ProcessGroup, dist.new_group())  # here, the experts are spread over all ranks
hermod.bind(experts, "ep")
tags: list[hermod.Coflow] = []


class Exchange(torch.autograd.Function):
    """An all-to-all of tokens in the forward pass, and of their gradients in the backward pass."""

    @staticmethod
    def forward(context: Any, tokens: torch.Tensor) -> torch.Tensor:
        tags.append(hermod.current())
        received = torch.empty_like(tokens)
        dist.all_to_all_single(received, tokens, group=experts)
        return received

    @staticmethod
    def backward(context: Any, *gradients: torch.Tensor) -> torch.Tensor:
        return Exchange.forward(context, gradients[0])


class ExpertLayer(torch.nn.Linear):
    """Dispatches the tokens to their experts, applies the local expert, and combines the results."""

    def forward(self, tokens: torch.Tensor) -> Any:
        exchange: Any = Exchange.apply
        return exchange(super().forward(exchange(tokens)))


model = DistributedDataParallel(torch.nn.Sequential(*(ExpertLayer(8, 8) for _ in range(3))))
hermod.torch.watch(model)
model(torch.ones(4, 8)).square().mean().backward()

if dist.get_rank() == 0:
    print(*tags, sep="\n")
assert len({tag.key for tag in tags}) == 6  # three layers, forward and backward
dist.destroy_process_group()
