"""Where a thread is in its job: which micro-batch and layer, forward or backward."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from hermod import _core
from hermod.tags import CoflowType, bind, manual, runs_on_theseus, set_type
from hermod.torch.data_parallel import fsdp_groups, tags_fsdp_requests, watch_ddp, watch_fsdp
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
# The values hold no modules, so that watching does not keep a model alive.
watched: weakref.WeakKeyDictionary[nn.Module, Watch] = weakref.WeakKeyDictionary()


class Watch:
    """The result of `watch`. Module hooks stay until `remove`; those of DDP and FSDP last as long as the model."""

    def __init__(self, model: nn.Module, layers: Layers) -> None:
        global _iterations
        _iterations = _iterations or _Iterations()
        self._job = _iterations
        self._first, self._last = layers.first, layers.last
        self._iteration = -1
        self._micro_batch = -1
        self._forward = False
        self._at = _core.coflow()
        self._batch_of_pass: int | None = None
        self._backward = False
        self._handles = hook_module(model, self._begin, self._end)
        self._hook_layers(layers)
        for module in model.modules():
            if isinstance(module, DistributedDataParallel):
                watch_ddp(module, module.process_group, layers, self._place_request, self._restore)
        watch_fsdp(model, layers, self._place_request, self._restore)
        watched[model] = self

    def _hook_layers(self, layers: Layers) -> None:
        for layer, number in layers.numbers.items():
            self._handles += hook_module(layer, partial(self._enter, number), partial(self._leave, number))

    def remove(self) -> None:
        """Removes the module hooks."""
        for handle in self._handles:
            handle.remove()

    def _begin(self, *_: Any) -> None:
        iteration = self._job.begin()
        self._micro_batch = self._micro_batch + 1 if iteration == self._iteration else 0
        self._iteration = iteration
        self._forward = True
        self._place(self._micro_batch, self._first, False)

    def _end(self, model: nn.Module, _: Any, output: Any) -> None:
        self._forward = False
        self._on_gradients(output, self._last)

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
        self._batch_of_pass, self._backward = micro_batch, backward
        _core.place(self._at)

    def _place_request(self, group: Any, type: CoflowType | None, layer: int) -> None:
        backward = self._backward or type == "dp"
        _core.place(_core.coflow(micro_batch=self._batch_of_pass, type=type, layer=layer, backward=backward))

    def _restore(self) -> None:
        _core.place(self._at)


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
    for group, role in dict.fromkeys(fsdp_groups(model)):
        if role == "param" and tags_fsdp_requests(model):  # the group's other traffic then stays untagged
            continue
        if group not in manual.types and runs_on_theseus(group):
            set_type(group, role)
    for other, earlier in list(watched.items()):
        if type(earlier) is not Watch and (other in model.modules() or model in other.modules()):
            earlier.remove()  # the program's own watch replaces an automatic one
    return Watch(model, Layers(model, layers, first_layer or 0))


def _tensors(output: Any) -> Iterator[torch.Tensor]:
    if isinstance(output, torch.Tensor):
        yield output
    elif isinstance(output, dict):
        yield from _tensors(list(output.values()))
    elif isinstance(output, list | tuple):
        for each in output:
            yield from _tensors(each)
