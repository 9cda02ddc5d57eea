"""The coflows of a rank: each carries real numbers in front, and zeros up to the size that it stands for."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.hermod.moe_gpu import Gpu
from benchmarks.hermod.moe_plan import Plan

_ELEMENT = 4
_STAMP = 2  # elements of a time
LEARNING_RATE, MOMENTUM = 0.05, 0.9


@dataclass(frozen=True)
class Now:
    """What a rank is at."""

    iteration: int = 0
    micro_batch: int = 0
    backward: bool = False


class Rank:
    """What all traffic of a rank has in common. `tag` says of a type, a moment and a layer how to mark what is sent."""

    def __init__(self, plan: Plan, tag: Callable[[str, Now, int], AbstractContextManager[Any]]) -> None:
        self.plan, self.tag = plan, tag
        self.gpu, self.now = Gpu(), Now()


def own_group(groups: Sequence[Sequence[int]]) -> Any:
    """Makes every group, as all ranks must, and returns the one that this rank is in."""
    made = [dist.new_group(list(ranks)) for ranks in groups]
    return next(group for group, ranks in zip(made, groups, strict=True) if dist.get_rank() in ranks)


def padded(rows: torch.Tensor, size: int) -> torch.Tensor:
    """Returns the rows (places, n) with zeros behind each, so that one takes `size` bytes, if it is not longer."""
    made = rows.new_zeros(len(rows), max(size // _ELEMENT, rows.shape[1]))
    made[:, : rows.shape[1]] = rows
    return made


class Experts:
    """The all-to-alls of a rank."""

    def __init__(self, rank: Rank) -> None:
        self._group = own_group(rank.plan.expert_groups())
        self._rank = rank

    def exchange(self, rows: torch.Tensor, layer: int) -> torch.Tensor:
        """Sends row i to place i of the group, and returns the rows that came, in order of place."""
        sent = padded(rows, self._rank.plan.all_to_all)
        received = torch.empty_like(sent)
        with self._rank.gpu.wait("ep"), self._rank.tag("ep", self._rank.now, layer):
            dist.all_to_all_single(received, sent, group=self._group)
        return received[:, : rows.shape[1]].clone()


class Neighbour:
    """The rank at another stage with which activations and their gradients are exchanged."""

    def __init__(self, rank: Rank, peer: int, group: Any) -> None:
        self._rank, self._peer, self._group = rank, peer, group
        self._sent: list[Any] = []
        self._expected: list[tuple[Any, torch.Tensor]] = []

    def expect(self, count: int, shape: Sequence[int]) -> None:
        """Posts the receipt of so many tensors."""
        for _ in range(count):
            memory = self._envelope(torch.Size(shape).numel())
            self._expected.append((dist.irecv(memory, self._peer, group=self._group), memory))

    def receive(self, shape: Sequence[int]) -> torch.Tensor:
        """Waits for the next tensor."""
        work, memory = self._expected.pop(0)
        with self._rank.gpu.wait("pp"):
            work.wait()
        self._rank.gpu.excuse("pp", memory[-_STAMP:].view(torch.float64).item())
        return memory[: torch.Size(shape).numel()].view(*shape).clone()

    def send(self, tensor: torch.Tensor, layer: int) -> None:
        """Sends a tensor, and does not wait for it to leave."""
        self._rank.gpu.settle()
        memory = self._envelope(tensor.numel())
        memory[: tensor.numel()] = tensor.detach().reshape(-1)
        memory[-_STAMP:].view(torch.float64)[0] = time.monotonic()
        self._sent = [each for each in self._sent if not each.is_completed()]
        with self._rank.tag("pp", self._rank.now, layer):
            self._sent.append(dist.isend(memory, self._peer, group=self._group))

    def _envelope(self, numbers: int) -> torch.Tensor:
        """Memory for a tensor, and for the time at which it is sent."""
        size = max(self._rank.plan.activations // _ELEMENT, numbers + _STAMP)
        return torch.zeros(size + size % 2)


class Bucket:
    """Parameters of one layer that all ranks of a group hold alike.

    Each rank keeps the optimiser's state of its share (ZeRO). Gradients are reduce-scattered as a backward pass makes
    them; after the last micro-batch's each rank updates its share, and all gather the parameters, which the next
    forward pass through the layer waits for.
    """

    def __init__(self, rank: Rank, layer: int, group: Any, size: int) -> None:
        self._rank, self._layer, self._group = rank, layer, group
        self._ranks, self._place = dist.get_world_size(group), dist.get_rank(group)
        self._size = size // self._ranks
        self._parameters: list[nn.Parameter] = []
        self._missing = 0
        self._parts: list[torch.Tensor] = []
        self._updated: Any = None

    def hold(self, parameters: Sequence[nn.Parameter]) -> None:
        """Takes parameters to be kept alike from now on, with the values that they have."""
        self._parameters = list(parameters)
        for parameter in self._parameters:
            parameter.register_post_accumulate_grad_hook(self._ready)  # type: ignore[no-untyped-call]
        self.restart()

    def restart(self) -> None:
        """Begins anew from the parameters' present values."""
        self._missing = len(self._parameters)
        rows = self._rows([parameter.data for parameter in self._parameters])
        self._own = rows[self._place].clone()
        self._momentum = torch.zeros_like(self._own)

    def load(self) -> None:
        """Waits until the parameters are those of this iteration."""
        if self._updated is None:
            return
        with self._rank.gpu.wait("dp"):
            gathered, work = self._updated.wait()
            work.wait()
        self._updated = None
        values, at = gathered[:, : len(self._own)].reshape(-1), 0
        for parameter in self._parameters:
            parameter.data.copy_(values[at : at + parameter.numel()].view_as(parameter))
            at += parameter.numel()

    def _rows(self, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
        """All numbers, in equal shares by rank, with zeros at the end."""
        flat = torch.cat([tensor.reshape(-1) for tensor in tensors])
        return torch.cat([flat, flat.new_zeros(-len(flat) % self._ranks)]).view(self._ranks, -1)

    def _ready(self, _: torch.Tensor) -> None:
        self._missing -= 1
        if self._missing > 0:
            return
        self._missing = len(self._parameters)
        now = self._rank.now
        if not self._rank.plan.reduces(now.micro_batch):
            return
        self._rank.gpu.settle()
        sent = padded(self._rows([parameter.grad for parameter in self._parameters]), self._size)  # type: ignore[misc]
        for parameter in self._parameters:
            parameter.grad = None
        part = sent.new_empty(sent.shape[1])
        self._parts.append(part)
        with self._rank.tag("dp", now, self._layer):
            work = dist.reduce_scatter_tensor(part, sent.view(-1), group=self._group, async_op=True)
        if now.micro_batch == self._rank.plan.micro_batches - 1:
            assert work is not None
            # Works of one group end in order, so that all parts are there by then.
            self._updated = work.get_future().then(lambda _: self._update(now))

    def _update(self, now: Now) -> tuple[torch.Tensor, Any]:
        """One step of the optimiser for this rank's share, which then goes to the others. In a thread of the group."""
        gradient = torch.stack([part[: len(self._own)] for part in self._parts]).sum(0)
        self._parts.clear()
        self._momentum.mul_(MOMENTUM).add_(gradient / self._rank.plan.batches)
        self._own.sub_(self._momentum, alpha=LEARNING_RATE)
        share = padded(self._own.view(1, -1), self._size).view(-1)
        gathered = share.new_empty(self._ranks, len(share))
        with self._rank.tag("dp", now, self._layer):
            work = dist.all_gather_into_tensor(gathered.view(-1), share, group=self._group, async_op=True)
        return gathered, work
