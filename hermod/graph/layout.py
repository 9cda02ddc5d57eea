"""Which layers a rank holds, and whether a layout is possible at all."""

from __future__ import annotations

from hermod.graph.model import Layout, Model

_LARGEST = 1 << 32
_MAX_RANKS = 1 << 20


def pieces(model: Model, layout: Layout) -> tuple[range, ...]:
    """Returns the layers of each piece, in the model's order: piece g is on stage g % pp.

    Where layers do not divide, earlier pieces have one more: the last one has the head to compute.
    """
    count = layout.pp * layout.virtual_stages
    sizes = layout.split or tuple((model.layers + count - 1 - piece) // count for piece in range(count))
    starts = [sum(sizes[:piece]) for piece in range(count)]
    return tuple(range(start, start + size) for start, size in zip(starts, sizes, strict=True))


def check(model: Model, layout: Layout) -> None:
    """ValueError: no job could run like this; it names the option and the way out."""
    for name in (
        "dp",
        "pp",
        "ep",
        "tp",
        "micro_batches",
        "micro_batch_size",
        "sequence",
        "virtual_stages",
        "value_bytes",
        "gradient_bytes",
    ):
        if not 1 <= getattr(layout, name) <= _LARGEST:
            raise ValueError(f"{name} is {getattr(layout, name)}: it must be 1 or more, and at most {_LARGEST:,}")
    if layout.ranks > _MAX_RANKS:
        raise ValueError(f"tp * ep * dp * pp is {layout.ranks:,} ranks: at most {_MAX_RANKS:,} are possible")
    if not 0 <= layout.zero <= 3:
        raise ValueError(f"there is no ZeRO stage {layout.zero}: choose 0 to 3")
    _check_tensor_parallel(model, layout)
    _check_experts(model, layout)
    _check_stages(model, layout)


def check_alike(layout: Layout) -> None:
    """ValueError: the ranks of a stage are not exactly alike, so that one cannot stand for all."""
    way_out = "build the whole graph, or change the layout"
    gpus, group = layout.gpus_per_server, layout.ep * layout.tp
    if layout.stage_ranks % gpus:
        raise ValueError(f"a stage of {layout.stage_ranks} ranks does not fill servers of {gpus} GPUs: {way_out}")
    if gpus % group and group % gpus:
        raise ValueError(f"groups of ep * tp = {group} ranks lie unevenly on servers of {gpus} GPUs: {way_out}")


def alike(layout: Layout) -> bool:
    """Says whether one rank of each stage can stand for all."""
    try:
        check_alike(layout)
    except ValueError:
        return False
    return True


def _check_tensor_parallel(model: Model, layout: Layout) -> None:
    if layout.gpus_per_server < 1 or layout.gpus_per_server % layout.tp:
        raise ValueError(
            f"tp {layout.tp} does not divide the {layout.gpus_per_server} GPUs of a server: tensor-parallel groups must"
            " not cross servers"
        )
    if model.heads % layout.tp:
        raise ValueError(f"tp {layout.tp} does not divide the {model.heads} attention heads of {model.name}")


def _check_experts(model: Model, layout: Layout) -> None:
    if layout.ep > 1 and not any(model.moe):
        raise ValueError(f"{model.name} has no experts to spread over ep {layout.ep}: use ep 1 and a larger dp")
    if layout.ep > max(model.experts, 1):
        raise ValueError(f"ep {layout.ep} leaves ranks without any of the {model.experts} experts of {model.name}")


def _check_stages(model: Model, layout: Layout) -> None:
    count = layout.pp * layout.virtual_stages
    if layout.virtual_stages > 1 and layout.pp == 1:
        raise ValueError("virtual stages need a pipeline: use pp 2 or more")
    if layout.virtual_stages > 1 and layout.micro_batches % layout.pp:
        raise ValueError(
            f"the interleaved schedule takes micro-batches pp at a time: {layout.micro_batches} do not divide by pp"
            f" {layout.pp}"
        )
    if count > model.layers:
        raise ValueError(f"{model.name} has {model.layers} layers, too few for pp * virtual stages = {count}")
    if layout.split and (len(layout.split) != count or sum(layout.split) != model.layers or min(layout.split) < 1):
        raise ValueError(
            f"the split {','.join(map(str, layout.split))} must name {count} pieces with {model.layers} layers together"
        )
