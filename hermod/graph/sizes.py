"""How much a layer computes, holds and sends. Matrices only: norms and biases are less than a thousandth."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil

from hermod.graph.model import Layout, Model


@dataclass(frozen=True, slots=True)
class LayerSizes:
    """Parameters of one layer."""

    attention: int  # or the mixer in its place
    plain: int  # FFN, or shared experts and router: what every token passes
    expert: int  # one routed expert


def layer_sizes(model: Model, layer: int) -> LayerSizes:
    """Returns the parameters of a layer."""
    matrices = 3 if model.gated else 2
    mixer = _mixer(model, layer)
    attention = _attention(model) if mixer is None else mixer
    if not model.moe[layer]:
        return LayerSizes(attention, 0 if layer in model.without_ffn else matrices * model.hidden * model.ffn, 0)
    shared = model.hidden * (matrices * model.shared_ffn + model.experts + 2 * model.expert_hidden)
    return LayerSizes(attention, shared, matrices * (model.expert_hidden or model.hidden) * model.expert_ffn)


def _mixer(model: Model, layer: int) -> int | None:
    return model.mixers[layer] if model.mixers else None


def _attention(model: Model) -> int:
    if model.latent is None:
        return model.hidden * model.head_dim * ((2 + model.gated_attention) * model.heads + 2 * model.kv_heads)
    latent, heads = model.latent, model.heads
    query = heads * (latent.plain_dim + latent.rotary_dim)
    queries = latent.query_rank * (model.hidden + query) if latent.query_rank else model.hidden * query
    narrow = model.hidden * (latent.key_value_rank + latent.rotary_dim)
    wide = latent.key_value_rank * heads * (latent.plain_dim + latent.value_dim)
    return queries + narrow + wide + heads * latent.value_dim * model.hidden


def embedding_size(model: Model) -> int:
    """Parameters of the embedding; the head at the other end has as many."""
    return model.vocabulary * model.hidden


def parameters(model: Model) -> tuple[int, int]:
    """Returns all parameters, and those that one token uses."""
    total = active = embedding_size(model) * (1 if model.tied_embeddings else 2)
    for layer in range(model.layers):
        sizes = layer_sizes(model, layer)
        total += sizes.attention + sizes.plain + sizes.expert * model.experts
        active += sizes.attention + sizes.plain + sizes.expert * model.top_k
    return total, active


def attention_flops(model: Model, layer: int, sequence: int) -> float:
    """Operations of a token's forward pass up to its experts: attention, and an FFN or shared experts.

    A multiply and an add for each parameter; scores and sums over the half of the sequence that stands before the token
    on average.
    """
    sizes = layer_sizes(model, layer)
    latent = model.latent
    widths = 2 * model.head_dim if latent is None else latent.plain_dim + latent.rotary_dim + latent.value_dim
    scores = float(sequence) * model.heads * widths if _mixer(model, layer) is None else 0.0
    return 2.0 * (sizes.attention + sizes.plain) + scores


def expert_flops(model: Model, layer: int) -> float:
    """Operations of a token's forward pass through all experts that it chose."""
    return 2.0 * layer_sizes(model, layer).expert * model.top_k


def head_flops(model: Model) -> float:
    """Operations of a token's way from the last layer to the vocabulary."""
    return 2.0 * embedding_size(model)


def held_parameters(model: Model, layout: Layout, layer: int) -> tuple[int, int]:
    """Returns parameters of a layer on one worker: those that all workers of the stage hold, and its experts'.

    The embedding counts to the first layer and the head to the last. Where experts do not divide over ep, some ranks
    have one more; all are taken for such, as the largest is what the others wait for.
    """
    sizes = layer_sizes(model, layer)
    ends = (layer == 0) + (layer == model.layers - 1)
    return (
        sizes.attention + sizes.plain + ends * embedding_size(model),
        sizes.expert * ceil(model.experts / layout.ep),
    )


def token_bytes(model: Model, layout: Layout) -> float:
    """Returns the bytes of one micro-batch's activations between two layers, over all ranks of a worker together."""
    return float(layout.micro_batch_size * layout.sequence * model.hidden * layout.value_bytes)
