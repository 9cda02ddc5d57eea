"""What `hermod_unchanged` trains, and how ranks share the work: expert, pipeline and data parallelism. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple

Pass = Literal["forward", "backward"]


class Step(NamedTuple):
    """One micro-batch, forward or backward, through the layers of a stage."""

    way: Pass
    micro_batch: int


@dataclass(frozen=True)
class Plan:
    """Ranks are dealt to stages, then to replicas, then to places among the experts, which count fastest.

    Sizes are bytes that one rank sends. Seconds are a GPU's, for one layer and micro-batch forward; backward it takes
    twice as long. DDP all-reduces both kinds of gradients among the replicas in the last backward pass, which waits for
    them at its end.
    """

    stages: int = 2
    replicas: int = 2
    expert_ranks: int = 2
    layers: int = 3  # of a stage
    micro_batches: int = 4
    all_to_all: int = 450_000  # to each other rank of the experts
    activations: int = 126_000  # from stage to stage
    dense_gradients: int = 800_000  # of a layer's attention, norms and router, in all
    expert_gradients: int = 2_000_000  # of a layer's experts on one rank, in all
    seconds: float = 0.045

    @property
    def ranks(self) -> int:
        """How many there are."""
        return self.stages * self.replicas * self.expert_ranks

    def stage(self, rank: int) -> int:
        """Returns the stage of a rank."""
        return rank // (self.replicas * self.expert_ranks)

    def peer(self, rank: int, stage: int) -> int:
        """Returns the rank that has the same micro-batches at another stage."""
        return rank % (self.replicas * self.expert_ranks) + stage * self.replicas * self.expert_ranks

    def expert_groups(self) -> list[list[int]]:
        """Returns the ranks that share out the experts of their layers, and exchange tokens: one replica's."""
        return [list(range(first, first + self.expert_ranks)) for first in range(0, self.ranks, self.expert_ranks)]

    def dense_groups(self) -> list[list[int]]:
        """Returns the ranks that hold the same attention: a stage's."""
        size = self.replicas * self.expert_ranks
        return [list(range(first, first + size)) for first in range(0, self.ranks, size)]

    def replica_groups(self) -> list[list[int]]:
        """Returns the ranks that hold the same experts."""
        return [
            ranks[place :: self.expert_ranks] for ranks in self.dense_groups() for place in range(self.expert_ranks)
        ]

    def order(self, stage: int) -> list[Step]:
        """Returns a stage's work by 1F1B: some forward to fill the pipeline, then one forward, one backward."""
        ahead = min(self.stages - 1 - stage, self.micro_batches)
        steps = [Step("forward", each) for each in range(ahead)]
        for each in range(self.micro_batches - ahead):
            steps += [Step("forward", ahead + each), Step("backward", each)]
        return steps + [Step("backward", each) for each in range(self.micro_batches - ahead, self.micro_batches)]

    def reduces(self, micro_batch: int) -> bool:
        """Whether the gradients of a micro-batch are all-reduced as soon as they are there."""
        return micro_batch == self.micro_batches - 1
