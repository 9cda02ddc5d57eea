"""The paper's worked examples, as graphs of coflows that meet on one link: from rank 0 to rank 1."""

from __future__ import annotations

from collections.abc import Sequence

from hermod.graph.model import Activity, Kind, Layout, Model, TrainingGraph
from hermod.sim.fabric import Fabric

__all__ = ["LINK", "case_1", "case_2", "case_3", "coflow", "figure_a", "figure_c", "graph_of"]

#: 400 Gb/s: 50 MB in a millisecond.
LINK = Fabric(rate=50e9)
_SIZE = 50e6
_LAST = 1  # micro-batches are 0 and 1


def coflow(
    name: str,
    kind: Kind,
    size: float = _SIZE,
    *,
    iteration: int = 0,
    micro_batch: int = _LAST,
    layer: int = 0,
    backward: bool = False,
    after: tuple[int, ...] = (),
) -> Activity:
    """Returns a coflow of one flow of `size` bytes."""
    flows = ((0, 1, size),)
    return Activity(kind, name, (0, 1), iteration, micro_batch, layer, backward, 0.0, flows, after, size=2)


def graph_of(coflows: Sequence[Activity]) -> TrainingGraph:
    """Returns a graph of coflows alone, between two servers."""
    model = Model("example", hidden=1, heads=1, kv_heads=1, head_dim=1, vocabulary=1, moe=(True,))
    return TrainingGraph(tuple(coflows), Layout(ep=2, gpus_per_server=1), model)


def figure_a() -> TrainingGraph:
    """An expert coflow that the next layer waits for, and a larger one that is not needed before the step ends."""
    return graph_of([coflow("EP", Kind.EP, 32e6), coflow("DP", Kind.DP, 128e6, backward=True)])


def figure_c() -> TrainingGraph:
    """Four coflows that arrive in another order than the one in which they are needed."""
    return graph_of(
        [
            coflow("DP L8", Kind.DP, layer=8, backward=True),
            coflow("EP mb2 L6", Kind.EP, layer=6, backward=True),
            coflow("DP L7", Kind.DP, layer=7, backward=True),
            coflow("PP mb1 L5", Kind.PP, micro_batch=0, layer=5, backward=True),
        ]
    )


def case_1(backward: bool = False) -> TrainingGraph:
    """Expert and pipeline coflows of two micro-batches; a pipeline coflow carries on what its expert coflow brought."""
    return graph_of(_two_micro_batches(backward))


def case_2() -> TrainingGraph:
    """The same in the backward pass, and data-parallel coflows of the last two layers."""
    late = [coflow(f"d{layer}", Kind.DP, layer=layer, backward=True) for layer in (9, 8)]
    return graph_of([*_two_micro_batches(backward=True), *late])


def case_3() -> TrainingGraph:
    """The iteration's edge: layer 1 of the next one cannot compute, and send, before its parameters are there."""
    return graph_of(
        [
            coflow("d2", Kind.DP, layer=1, backward=True),
            coflow("d1", Kind.DP, layer=0, backward=True),
            coflow("e'", Kind.EP, iteration=1, micro_batch=0, layer=0, after=(1,)),
            coflow("p'", Kind.PP, iteration=1, micro_batch=0, layer=0, after=(2,)),
        ]
    )


def _two_micro_batches(backward: bool) -> list[Activity]:
    made: list[Activity] = []
    for place in (1, 0):  # the later micro-batch's come first, so that an order has something to do
        kinds = (("e", Kind.EP, ()), ("p", Kind.PP, (len(made),)))
        made += [
            coflow(f"{name}{place + 1}", kind, micro_batch=place, layer=7, backward=backward, after=after)
            for name, kind, after in kinds
        ]
    return made
