"""A small transformer whose feed-forward parts are mixtures of experts, and one stage of it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from benchmarks.hermod.moe_gpu import Busy, Gpu

WIDTH, HEADS = 32, 2
WORDS, LENGTH, SEQUENCES = 32, 16, 2
EXPERTS_A_RANK = 2
# Tokens that a rank can send to one expert; what is over goes around the experts.
CAPACITY = LENGTH * SEQUENCES // 2

#: Sends row i to the i-th of the experts' ranks, and returns what came, by rank. The other argument is the layer.
Exchange = Callable[[torch.Tensor, int], torch.Tensor]


class _AllToAll(torch.autograd.Function):
    """An exchange whose gradients take the way back."""

    @staticmethod
    def forward(context: Any, rows: torch.Tensor, exchange: Exchange, layer: int) -> torch.Tensor:
        context.exchange, context.layer = exchange, layer
        return exchange(rows, layer)

    @staticmethod
    def backward(context: Any, gradients: torch.Tensor) -> Any:
        return context.exchange(gradients, context.layer), None, None


class Layer(nn.Module):
    """Attention, then the best of the experts for each token. (sequences, length, width) in and out."""

    def __init__(self, number: int, ranks: int, exchange: Exchange, gpu: Gpu, seconds: float) -> None:
        super().__init__()
        self.number = number
        self._ranks, self._exchange, self._gpu, self._seconds = ranks, exchange, gpu, seconds
        self.before_attention, self.before_experts = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.mix, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.router = nn.Linear(WIDTH, ranks * EXPERTS_A_RANK)
        self.up = nn.Parameter(torch.randn(EXPERTS_A_RANK, WIDTH, 2 * WIDTH) / WIDTH**0.5)
        self.down = nn.Parameter(torch.randn(EXPERTS_A_RANK, 2 * WIDTH, WIDTH) / (2 * WIDTH) ** 0.5)

    def experts(self) -> list[nn.Parameter]:
        """Returns the parameters of which every rank of a replica has others."""
        return [self.up, self.down]

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        hidden = hidden + self._attend(self.before_attention(hidden))
        tokens = self.before_experts(hidden).flatten(0, 1)
        weight, expert = self.router(tokens).softmax(-1).max(-1)
        chosen = functional.one_hot(expert, self._ranks * EXPERTS_A_RANK)
        place = (chosen.cumsum(0) * chosen).sum(-1) - 1
        kept = place < CAPACITY
        slot = expert * CAPACITY + place.clamp(max=CAPACITY - 1)
        slots = tokens.new_zeros(self._ranks * EXPERTS_A_RANK * CAPACITY, WIDTH)
        slots = slots.index_add(0, slot, tokens * kept.unsqueeze(-1))
        answers = self._ask_experts(slots.view(self._ranks, -1)).view(-1, WIDTH)[slot]
        mixed: torch.Tensor = hidden + (answers * (weight * kept).unsqueeze(-1)).view_as(hidden)
        return mixed

    def _attend(self, hidden: torch.Tensor) -> torch.Tensor:
        parts = self.mix(hidden).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        seen = functional.scaled_dot_product_attention(parts[0], parts[1], parts[2], is_causal=True)
        attended: torch.Tensor = self.out(seen.transpose(1, 2).flatten(2))
        return attended

    def _ask_experts(self, slots: torch.Tensor) -> torch.Tensor:
        """Slots by rank go out to the experts there, and come back in the same places."""
        arrived = self._travel(slots).view(self._ranks, EXPERTS_A_RANK, CAPACITY, WIDTH)
        work = arrived.transpose(0, 1).reshape(EXPERTS_A_RANK, -1, WIDTH)
        done = torch.bmm(functional.gelu(torch.bmm(work, self.up)), self.down)
        back = done.view(EXPERTS_A_RANK, self._ranks, CAPACITY, WIDTH).transpose(0, 1)
        return self._travel(back.reshape(self._ranks, -1))

    def _travel(self, rows: torch.Tensor) -> torch.Tensor:
        """The computation that made the rows ends here: half of the layer's."""
        travelled: torch.Tensor = _AllToAll.apply(
            Busy.apply(rows, self._gpu, self._seconds / 2),
            self._exchange,
            self.number,
        )
        return travelled


class Ends(nn.Module):
    """What only the first and the last stage have: an embedding, or the scores of the next word."""

    def __init__(self, first: bool, last: bool) -> None:
        super().__init__()
        self.words = nn.Embedding(WORDS, WIDTH) if first else None
        self.places = nn.Embedding(LENGTH, WIDTH) if first else None
        self.scores = nn.Linear(WIDTH, WORDS) if last else None

    def embed(self, text: torch.Tensor) -> torch.Tensor:
        """Returns the hidden states that text begins with."""
        assert self.words is not None and self.places is not None
        hidden: torch.Tensor = self.words(text) + self.places.weight
        return hidden

    def loss(self, hidden: torch.Tensor, following: torch.Tensor) -> torch.Tensor:
        """Returns how badly the following words are foretold."""
        assert self.scores is not None
        return functional.cross_entropy(self.scores(hidden).flatten(0, 1), following.flatten())


def text(generator: torch.Generator) -> torch.Tensor:
    """Returns sequences of one word more than a model sees: each word but a few follows from the one before."""
    words = torch.randint(WORDS, (SEQUENCES, LENGTH + 1), generator=generator)
    odd = torch.rand(SEQUENCES, LENGTH + 1, generator=generator) < 0.1
    for place in range(1, LENGTH + 1):
        words[:, place] = torch.where(odd[:, place], words[:, place], (words[:, place - 1] * 5 + 3) % WORDS)
    return words
