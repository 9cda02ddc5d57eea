"""Turns the FILE argument of `theseus sched` into a plan."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from resccl import Plan, Topology
    from resccl.cli.source import LoadedPlan
    from theseus_py.spawn import Layout

_DEFAULT_RANKS = 4


def load_source(
    source: str, ranks: int | None, shape: tuple[int, int], collective: str | None, scheduling: str
) -> tuple[LoadedPlan, Layout]:
    """Returns the plan for `source` and the layout of ranks to run it. Raises ValueError or Failure."""
    from resccl.cli.source import LoadedPlan, load_plan

    path = Path(source)
    if path.suffix == ".py" or not path.exists():
        layout, topology = _places(_DEFAULT_RANKS if ranks is None else ranks, shape)
        return LoadedPlan(_compile(source, topology, collective, scheduling)), layout
    if path.is_dir():
        raise ValueError(f"{source} is a folder: give one file of it")
    # A file determines its number of ranks, and a compiled plan ignores the topology.
    loaded = load_plan(path, None if ranks is None else _places(ranks, shape)[1])
    plan = loaded.plan
    if ranks is not None and ranks != plan.ranks:
        raise ValueError(f"{source} is for {plan.ranks} ranks, not {ranks}")
    return loaded, _places(plan.ranks, shape)[0]


def _places(ranks: int, shape: tuple[int, int]) -> tuple[Layout, Topology]:
    from resccl import Topology
    from theseus_py.spawn import Layout

    layout = Layout(ranks, *shape)
    return layout, Topology(tuple(layout.host_of(rank) for rank in range(ranks)), layout.rails)


def _compile(source: str, topology: Topology, collective: str | None, scheduling: Any) -> Plan:
    from resccl import compile as compile_algorithm
    from resccl.cli.source import load_algorithm

    algorithm = load_algorithm(source, topology, collective)
    return compile_algorithm(algorithm, topology, scheduling=scheduling)
