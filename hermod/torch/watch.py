"""Where a thread is in its job: which micro-batch and layer, forward or backward."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from hermod import _core
from hermod.tags import bind
from hermod.torch.data_parallel import watch_ddp, watch_fsdp
from hermod.torch.hooks import Hook, hook_module
from hermod.torch.layers import Layers
from theseus_common.steps import steps

__all__ = ["Watch", "watch"]


class _Iterations:
    """Begins an iteration with the first forward pass after a step, however many optimizers there are."""

    def __init__(self) -> None:
        self.number = 0
        steps.has_stepped = False
        steps.hook_optimizers()

    def begin(self) -> int:
        """Returns the number of the iteration that a forward pass belongs to."""
        if steps.has_stepped:
            steps.has_stepped = False
            self.number = _core.step()
        return self.number


_iterations: _Iterations | None = None


class Watch:
    """The result of `watch`. Module hooks stay until `remove`; those of DDP and FSDP last as long as the model."""

    def __init__(self, model: nn.Module, layers: Layers) -> None:
        global _iterations
        _iterations = _iterations or _Iterations()
        self._job = _iterations
        self._layers = layers
        self._iteration = -1
        self._micro_batch = -1
        self._forward = False
        self._at = _core.coflow()
        self._backward_batch: int | None = None
        self._handles = hook_module(model, self._begin, self._end)
        for layer, number in layers.numbers.items():
            self._handles += hook_module(layer, partial(self._enter, number), partial(self._leave, number))
        for module in model.modules():
            if isinstance(module, DistributedDataParallel):
                watch_ddp(module, layers, self._place_bucket)

    def remove(self) -> None:
        """Removes the module hooks."""
        for handle in self._handles:
            handle.remove()

    def _begin(self, *_: Any) -> None:
        iteration = self._job.begin()
        self._micro_batch = self._micro_batch + 1 if iteration == self._iteration else 0
        self._iteration = iteration
        self._forward = True
        self._place(self._micro_batch, self._layers.first, False)

    def _end(self, model: nn.Module, _: Any, output: Any) -> None:
        self._forward = False
        self._on_gradients(output, self._layers.last)

    def _enter(self, layer: int, *_: Any) -> None:
        # A layer that runs while its model does not is computed anew for the backward pass (checkpointing).
        if self._forward:
            self._place(self._micro_batch, layer, False)

    def _leave(self, layer: int, module: nn.Module, _: Any, output: Any) -> None:
        if self._forward:
            self._on_gradients(output, layer)

    def _on_gradients(self, output: Any, layer: int) -> None:
        """When the gradient of an output is there, the backward pass of what made it begins."""
        begin = Hook(partial(self._place, self._micro_batch, layer, True), arguments=False)
        for tensor in _tensors(output):
            # The hook of a leaf would stay for ever, and be saved with it.
            if tensor.grad_fn is not None:
                tensor.register_hook(begin)  # type: ignore[no-untyped-call]

    def _place(self, micro_batch: int, layer: int, backward: bool) -> None:
        self._at = _core.coflow(micro_batch=micro_batch, layer=layer, backward=backward)
        self._backward_batch = micro_batch if backward else None
        _core.place(self._at)

    def _place_bucket(self, layer: int | None) -> None:
        """At the gradients of `layer`; None: back where the pass was."""
        if layer is None:
            _core.place(self._at)
        else:
            _core.place(_core.coflow(micro_batch=self._backward_batch, type="dp", layer=layer, backward=True))


def watch(model: Any, *, layers: Sequence[nn.Module] | None = None, first_layer: int | None = None) -> Watch:
    """Tag every request of a model's forward and backward passes with its micro-batch, layer and type.

    model: a DistributedDataParallel, a model that fully_shard() was called on, a stage of torch.distributed.pipelining,
        or any other module. To be called when it is complete, and before its first forward pass
    layers: its layers in the order of the forward pass; by default the members of its longest ModuleList, ModuleDict or
        Sequential
    first_layer: the number of the first one, on later stages of a pipeline; by default stages are taken to be equal

    Each forward pass is a micro-batch; the first one after an optimizer's step begins an iteration. (A pipeline's first
    iteration has one more, by which torch learns shapes.) Expert groups must be tagged explicitly: `hermod.bind(group,
    "ep")`. Compiled code sets no tags, so watch the result of torch.compile, not its argument.
    """
    if hasattr(model, "submod") and hasattr(model, "stage_index"):
        if model.group is not None:  # else it is the group of all ranks, which others use, too
            bind(model.group, "pp")
        count = len(Layers(model.submod, layers).numbers) or 1
        return watch(
            model.submod,
            layers=layers,
            first_layer=model.stage_index * count if first_layer is None else first_layer,
        )
    found = Layers(model, layers, first_layer or 0)
    watch_fsdp(model, found)
    return Watch(model, found)


def _tensors(output: Any) -> Iterator[torch.Tensor]:
    if isinstance(output, torch.Tensor):
        yield output
    elif isinstance(output, dict):
        yield from _tensors(list(output.values()))
    elif isinstance(output, list | tuple):
        for each in output:
            yield from _tensors(each)
