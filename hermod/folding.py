"""Which coflows share a class: thousands of keys, but a handful of marks that switches tell apart."""

from __future__ import annotations

from dataclasses import dataclass

from hermod import _core
from hermod.tags import Order

__all__ = ["Classes", "classes"]

_MAX_PAIRS = 10_000


@dataclass(frozen=True)
class Classes:
    """The classes of a job's coflows, and what they cost in order.

    count: classes in use; 0 goes first
    micro_batches: of each class that holds up computations, the first and the last micro-batch in it
    layers: of each class of data-parallel traffic behind them, the first and the last layer; empty: all share class 0
    shared_micro_batches: pairs that can be in flight together, and share a class
    shared_layers: the same for the data-parallel traffic of two layers
    dscp: for each job level, lowest first, the DSCP of each class; empty where no levels were asked for
    """

    count: int
    micro_batches: tuple[tuple[int, int], ...]
    layers: tuple[tuple[int, int], ...]
    shared_micro_batches: tuple[tuple[int, int], ...]
    shared_layers: tuple[tuple[int, int], ...]
    dscp: tuple[tuple[int, ...], ...] = ()

    def __str__(self) -> str:
        lines = [f"class {i}: ep, pp, param of {_span('micro-batch', *of)}" for i, of in enumerate(self.micro_batches)]
        for i, of in enumerate(self.layers, start=len(lines)):
            lines.append(f"class {i}: dp of {_span('layer', *of)}")
        if not self.layers:
            lines[0] += ", and all dp"
        return "\n".join(lines)


def _span(what: str, first: int, last: int) -> str:
    if first == last:
        return f"{what} {first}"
    return f"{what}{'es' if what.endswith('ch') else 's'} {first} to {last}"


def _spans(class_of_member: list[int]) -> tuple[tuple[int, int], ...]:
    """First and last member of each class; members are in rising order."""
    first: dict[int, int] = {}
    last: dict[int, int] = {}
    for member, number in enumerate(class_of_member):
        first.setdefault(number, member)
        last[number] = member
    return tuple((first[number], last[number]) for number in sorted(first))


def classes(
    *,
    micro_batches: int = 1,
    layers: int = 1,
    stages: int = 1,
    classes: int = 8,
    order: Order = "type",
    levels: int | None = None,
) -> Classes:
    """Return how a job's keys fold into classes; arguments as for `hermod.configure`.

    levels: of jobs, as LEVELLER ranks them; the classes are then those that the marks have room for beside the levels

    Coflows that can be in flight together never swap their order; where classes are too few, some share one. At most
    10,000 shared pairs of each kind are listed. ValueError: a number is below 1.
    """
    for name, value in (
        ("micro_batches", micro_batches),
        ("layers", layers),
        ("stages", stages),
        ("classes", classes),
        ("levels", 1 if levels is None else levels),
    ):
        if value < 1:
            raise ValueError(f"classes: {name} is {value}; it must be 1 or more")
    if order == "type":
        stages = 1  # micro-batches that share need no classes of their own
    folded = _core.Classes(micro_batches, layers, stages, classes)
    dscp: tuple[tuple[int, ...], ...] = ()
    if levels is not None:
        marks = _core.Marks(levels, folded.count)
        folded = _core.Classes(micro_batches, layers, stages, marks.coflow_classes)
        dscp = tuple(
            tuple(marks.dscp(marks.egress_class(level, number)) for number in range(folded.count))
            for level in range(levels)
        )
    gating = [folded.of(_core.coflow(micro_batch=number, type="ep", layer=0).key) for number in range(micro_batches)]
    data = [folded.of(_core.coflow(type="dp", layer=number).key) for number in range(layers)]
    return Classes(
        folded.count,
        _spans(gating),
        _spans(data) if folded.count > 1 else (),
        tuple(folded.shared_micro_batches(_MAX_PAIRS)),
        tuple(folded.shared_layers(_MAX_PAIRS)),
        dscp,
    )
