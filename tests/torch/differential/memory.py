"""Where the tensors of a drawn call lie, and what their storage has been through."""

from __future__ import annotations

import random

import torch
from programs import Call

from theseus_py.buffers import empty

# Tensors are cut from this, which costs less than drawing each.
_NOISE = torch.randint(0, 20, (1 << 22,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
# What a rank keeps from step to step, by the place of a call in its step and of a tensor in its call.
_kept: dict[tuple[int, int], torch.Tensor] = {}


def numbers(call: Call, seed: int, count: int) -> torch.Tensor:
    """Small whole numbers, so that every order of reducing gives the same bits."""
    start = seed * 7919 % (len(_NOISE) - count)
    noise, dtype = _NOISE[start : start + count], getattr(torch, call.dtype)
    if dtype == torch.bool:
        return (noise & 1).bool()
    return ((noise & 1) + 1 if call.reduction == "PRODUCT" else noise).to(dtype, copy=True)


def _bytes(history: str, slot: tuple[int, int], size: int, *, control: bool) -> torch.Tensor:
    if history == "library" and not control:
        return torch.from_numpy(empty(size, "uint8"))
    if history == "share_memory":
        return torch.empty(size, dtype=torch.uint8).share_memory_()
    if history in ("fresh", "library"):
        return torch.empty(size, dtype=torch.uint8)
    kept = _kept.setdefault(slot, torch.empty(size, dtype=torch.uint8))
    if history == "set":
        return kept.set_(torch.empty(size, dtype=torch.uint8))
    if history == "resized":
        kept.untyped_storage().resize_(0)
        kept.untyped_storage().resize_(max(size, len(kept)))
    return kept.resize_(size)


class Memory:
    """The tensors of one rank's part of one call.

    Unless they lie apart, they are views of one arena. gloo's result is then defined only for a few calls. For the
    others the control gives gloo copies, and writes the outputs back in their order, which is what Theseus promises.
    """

    def __init__(self, call: Call, index: int, own: int, size: int, *, control: bool) -> None:
        self._call, self._index, self._own, self._control = call, index, own, control
        self._chance = random.Random(call.seed + own * (call.seed % 2))
        self._views: list[tuple[torch.Tensor, torch.Tensor]] = []  # each with the copy that gloo gets
        self._stride = 2 if call.layout == "strided" else 1
        self.allocated: list[torch.Tensor] = []
        self.arena = None
        if call.layout != "apart":
            self.arena = self._allocate(self._stride * ((size + 1) * max(call.count, 1) + 8))

    def _allocate(self, count: int) -> torch.Tensor:
        place = len(self.allocated)
        tensor = numbers(self._call, self._call.seed + 1000 * self._own + place, count)
        if self._call.storage != "fresh" and count > 0:
            raw = _bytes(self._call.storage, (self._index, place), tensor.nbytes, control=self._control)
            tensor = raw.view(tensor.dtype).copy_(tensor)
        self.allocated.append(tensor)
        return tensor

    def _offset(self, count: int, room: int) -> int:
        block = max(self._call.count, 1)
        if self._call.layout == "in_place":
            return self._own * block if count == block else 0
        return self._chance.randrange(0, room + 1, block if self._call.layout == "blocks" else 1)

    def tensor(self, count: int) -> torch.Tensor:
        """The call's next tensor. It holds other numbers on every rank."""
        if self.arena is None:
            return self._allocate(count)
        start = self._offset(count, len(self.arena) - self._stride * count)
        view = self.arena[start : start + self._stride * count : self._stride]
        if not self._control or self._call.defined_on_gloo:
            return view
        self._views.append((view, view.clone(memory_format=torch.contiguous_format)))
        return self._views[-1][1]

    def results(self, outputs: list[torch.Tensor]) -> list[torch.Tensor]:
        """What to compare after the call: the whole arena, so that a write beside the outputs shows too."""
        if self.arena is None:
            return outputs
        for output in outputs:
            for view, copy in self._views:
                if copy is output:
                    view.copy_(copy)
        return [self.arena]

    def overwrite(self, spared: list[torch.Tensor]) -> None:
        """Reuse the memory, as a program may once its call has ended. What was shared on purpose is left alone."""
        for tensor in self.allocated:
            if not tensor.is_shared() and not any(tensor is each for each in spared):
                tensor.fill_(1)
