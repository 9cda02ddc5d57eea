"""What a training graph is made of. Data only: hermod/graph/build.py makes it, drawing and simulation read it.

The unit that computes is a *worker*: one tensor-parallel group. Its ranks share a server and run in step, so the graph
has one computation for all of them, and its traffic is split evenly over their network cards (one for each GPU).

A graph comes in two sizes, which are read in the same way:

- whole: every rank is there.
- of representatives (`TrainingGraph.representatives`): one rank for each pipeline stage. All other ranks of the stage
  do exactly the same at the same time, so that nothing is lost where the network between servers has full bisection:
  the only places to wait are then the two directions of a rank's own card. A flow to a rank of the same stage has the
  representative as source *and* target: what leaves its card for peers is as much as what arrives there from peers.
  `Activity.size` still tells how many ranks take part, and `Activity.fan_out` how many flows leave one card.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum


class Kind(StrEnum):
    """Computation, or the type of a coflow."""

    COMPUTE = "compute"
    EP = "ep"  # tokens to the experts that they chose (dispatch), and back (combine)
    PP = "pp"  # activations to the next stage, their gradients to the one before
    DP = "dp"  # gradients, and the parameters that are gathered after the optimizer's step
    PARAM = "param"  # ZeRO-3: parameters gathered just before a layer needs them


Flow = tuple[int, int, float]  # source rank, target rank, bytes


@dataclass(frozen=True, slots=True)
class Activity:
    """What a group of ranks does once: one computation, or one coflow.

    A coflow whose ranks are all in one server has no flows: it takes no time on the network, and still makes its ranks
    wait for each other.
    """

    kind: Kind
    name: str
    ranks: tuple[int, ...]  # computation: a worker's ranks (one, if tp is 1); coflow: all that take part
    iteration: int  # these three count from 0
    micro_batch: int  # DP: the last one
    layer: int  # PP: the last layer that the sender has computed
    backward: bool  # DP: True for gradients, False for parameters
    seconds: float = 0.0  # computation only
    flows: tuple[Flow, ...] = ()  # coflow: only what crosses servers
    after: tuple[int, ...] = ()  # indices in TrainingGraph.activities, all lower than this one's
    size: int = 1  # how many ranks take part: len(ranks), more for representatives
    fan_out: int = 1  # how many real flows each of `flows` stands for; 1 in a whole graph

    @property
    def bytes(self) -> float:
        """What its flows carry together; for representatives, what one rank of each stage sends."""
        return sum(flow[2] for flow in self.flows)


@dataclass(frozen=True, slots=True)
class LatentAttention:
    """DeepSeek's attention (MLA): queries, keys and values go through narrow projections."""

    query_rank: int  # 0: queries have no narrow projection
    key_value_rank: int
    plain_dim: int  # of a head's query and key: the part without a position
    rotary_dim: int  # the part with one; all heads share the key's
    value_dim: int


@dataclass(frozen=True, slots=True)
class Model:
    """A transformer's sizes, as far as computation and traffic follow from them."""

    name: str
    hidden: int
    heads: int
    kv_heads: int
    head_dim: int  # not always hidden / heads
    vocabulary: int
    moe: tuple[bool, ...]  # for each layer: has it experts?
    ffn: int = 0  # inner width of a layer without experts
    experts: int = 0  # routed ones, in each layer that has any
    top_k: int = 0
    expert_ffn: int = 0
    shared_ffn: int = 0  # inner width of all shared experts together
    gated: bool = True  # an FFN has three matrices (SwiGLU), else two
    latent: LatentAttention | None = None
    tied_embeddings: bool = False
    extra_layers: int = 0  # layers that predict further tokens (MTP): named, and not in the graph
    gated_attention: bool = False  # the query's projection has a gate of the same size
    mixers: tuple[int | None, ...] = ()  # for each layer: parameters of what it has in place of attention; (): no layer
    without_ffn: tuple[int, ...] = ()  # layers that are a mixer alone
    expert_hidden: int = 0  # width of a token on its way to the experts, where it is projected down first
    warnings: tuple[str, ...] = field(default=(), compare=False)  # why these sizes may be wrong

    @property
    def layers(self) -> int:
        return len(self.moe)


@dataclass(frozen=True, slots=True)
class Gpu:
    """How fast a GPU computes."""

    name: str = "H100"
    peak_flops: float = 989e12  # a second, dense bf16
    efficiency: float = 0.4  # the share of it that training reaches


@dataclass(frozen=True, slots=True)
class Layout:
    """How a job is spread over GPUs: tp * ep * dp * pp ranks, counted in that order (tp fastest), as Megatron does.

    `dp` counts the replicas of each expert. What is no expert is replicated ep * dp times, which is what Megatron calls
    the data-parallel size.
    """

    dp: int = 1
    pp: int = 1
    ep: int = 1
    tp: int = 1
    zero: int = 1  # 0: all-reduce of gradients; 1, 2: reduce-scatter, then all-gather; 3: parameters sharded too
    micro_batches: int = 1  # of one replica, in one iteration
    micro_batch_size: int = 1  # sequences
    sequence: int = 4096  # tokens
    virtual_stages: int = 1  # pieces of the model on each rank: 1 is plain 1F1B, more is interleaved
    overlap: bool = (
        False  # a forward and a backward pass take turns, so that one computes while the other's tokens travel
    )
    split: tuple[int, ...] = ()  # layers of each piece, in the model's order; (): as even as it goes
    gpus_per_server: int = 8
    value_bytes: int = 2  # of an activation or a parameter on the wire
    gradient_bytes: int = 2

    @property
    def ranks(self) -> int:
        return self.stage_ranks * self.pp

    @property
    def stage_ranks(self) -> int:
        """How many ranks hold one pipeline stage; stage s has ranks s * stage_ranks and on."""
        return self.tp * self.ep * self.dp

    def server_of(self, rank: int) -> int:
        return rank // self.gpus_per_server

    def stage_of(self, rank: int) -> int:
        return rank // self.stage_ranks


@dataclass(frozen=True)
class TrainingGraph:
    """Whole iterations, then the first micro-batch of the next one, so that the edge between them is there to see."""

    activities: tuple[Activity, ...]  # in an order in which they can run: each after all it waits for
    layout: Layout
    model: Model
    gpu: Gpu = field(default_factory=Gpu)
    iterations: int = 1  # whole ones
    representatives: bool = False
