"""Tags of groups, and of a whole job. Those of single requests are `hermod.coflow`."""

from __future__ import annotations

from typing import Any, Literal

from hermod import _core

__all__ = ["CoflowType", "Order", "bind", "configure"]

CoflowType = Literal["ep", "pp", "dp", "param"]
Order = Literal["type", "micro_batch"]


def bind(group: Any, type: CoflowType | None) -> None:
    """Set the coflow type of all traffic of a group. A request's own `coflow(type=...)` takes precedence.

    group: a theseus_py.Communicator, or a process group of the torch backend "theseus"
    type: "ep" expert, "pp" pipeline or "dp" data parallel, "param" for parameters gathered just before a layer
        computes; None removes the tag

    TypeError: the group is another library's. ValueError: there is no such type.
    """
    try:
        bind_coflow = group.bind_coflow
    except AttributeError:
        raise TypeError(
            f"bind: {group!r} is neither a theseus_py.Communicator nor a group of the torch backend 'theseus'"
        ) from None
    bind_coflow(type)


def configure(
    *, micro_batches: int = 1, layers: int = 1, stages: int = 1, classes: int = 8, order: Order = "type"
) -> None:
    """Set the order of the job's coflows and the job's shape, from which the packet marks are derived.

    micro_batches: of one iteration
    layers: of the model, over all stages
    stages: of the pipeline; with 1F1B as many micro-batches are under way at once
    classes: that its coflows may take, 1 (no marks of their own) to 8; `hermod.classes` shows what comes of it
    order: "type": data-parallel traffic goes behind all else, by layer; "micro_batch": and of the rest the lower
        micro-batch first, as in Hermod's paper

    Applies to this process, from its next request on; all processes of a job must use the same values. ValueError: a
    number is out of range, or there is no such order.
    """
    if order not in ("type", "micro_batch"):
        raise ValueError(f"configure: there is no order {order!r}; there are 'type' and 'micro_batch'")
    _core.configure(micro_batches, layers, stages, classes, order == "micro_batch")
