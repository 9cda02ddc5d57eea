"""Tags of groups, and of a whole job. Those of single requests are `hermod.coflow`."""

from __future__ import annotations

import ctypes
import os
import sys
import weakref
from typing import Any, Literal

from hermod import _core
from theseus_common.entry import has_entered

__all__ = ["CoflowType", "Order", "bind", "configure"]

CoflowType = Literal["ep", "pp", "dp", "param"]
Order = Literal["type", "micro_batch"]


class _Manual:
    """What the program has set itself, and `theseus run --hermod` therefore leaves alone."""

    def __init__(self) -> None:
        self.types: weakref.WeakKeyDictionary[Any, CoflowType | None] = weakref.WeakKeyDictionary()
        self.order: Order | None = None


manual = _Manual()


def bind(group: Any, type: CoflowType | None) -> None:
    """Set the coflow type of all traffic of a group. A request's own `coflow(type=...)` takes precedence.

    group: a theseus_py.Communicator, a process group of the torch backend "theseus", or one of "nccl" or "nccl2" if
        Theseus stands in for NCCL
    type: "ep" expert, "pp" pipeline or "dp" data parallel, "param" for parameters gathered just before a layer
        computes; None removes the tag

    TypeError: the group is another library's. ValueError: there is no such type.
    """
    set_type(group, type)
    if hasattr(group.__class__, "group_name"):  # only torch's groups are found automatically
        manual.types[group] = type


def runs_on_theseus(group: Any) -> bool:
    """Return whether tags reach the traffic of a group."""
    return hasattr(group, "bind_coflow") or bool(_names_in_nccl(group))


def set_type(group: Any, type: CoflowType | None) -> None:
    """Bind a group without recording that as the program's choice."""
    names = _names_in_nccl(group)
    for name in names:
        _core.bind_name(name, type)
    # A group may have both: "cpu:theseus,cuda:nccl".
    if hasattr(group, "bind_coflow"):
        group.bind_coflow(type)
    elif not names:
        raise TypeError(
            f"bind: {group!r} is neither a theseus_py.Communicator nor a torch group that runs on Theseus: use the "
            "backend 'theseus', or 'nccl' under `theseus run`"
        )


def _names_in_nccl(group: Any) -> list[str]:
    """Return the names that torch may give to the NCCL communicators of a group; none unless these are ours."""
    try:
        backend = group._get_backend(sys.modules["torch"].device("cuda"))
        library = ctypes.CDLL("libnccl.so.2", os.RTLD_NOLOAD)
    except (AttributeError, KeyError, OSError, RuntimeError):
        return []
    if "nccl" not in backend.name() or not (has_entered() or hasattr(library, "theseusBindCoflow")):
        return []
    config = backend.options.config
    if not hasattr(config, "comm_name"):
        raise TypeError("bind: this torch does not name its NCCL communicators; use PyTorch 2.14 or newer")
    # Which default torch uses depends on its backend and release. Both are unique to the group. The name that
    # no communicator takes stays bound until the process ends.
    defaults = f"{group.group_desc}:{group.group_name}", group.group_name
    return [name for name in (*defaults, config.comm_name) if name]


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
    manual.order = order
