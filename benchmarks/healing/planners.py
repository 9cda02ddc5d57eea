"""The two healing planners on the clusters that both can serve: the linear program, and `multilevel`. Modelled.

Both get the health map as the agents publish it. The time of a compiled plan is taken as the bytes that its busiest NIC
sends or receives, over that NIC's speed. This ignores latencies, waits between messages, and copies inside a host.
Only cases in which the agents would publish the linear program's plan count.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, dataclass
from itertools import product

import numpy as np
from numpy.typing import NDArray

from benchmarks.harness import Result, finish, format_size, parser, table
from benchmarks.healing.nic_caps import FRACTIONS, capacities, scenarios
from resccl import Plan, Topology
from resccl import _core as compiler
from theseus_py.healing import COLLECTIVES, Collective, floor, plan_for
from theseus_py.healing.layout import rounded_down
from theseus_py.healing.plan import multilevel_for
from theseus_py.healing.publish import GainRule
from theseus_py.healing.solve import healthy_time

Speeds = NDArray[np.float64]  # by host and rail, as fractions of a healthy NIC
SHAPES = ("2x1x2", "2x8x8", "4x1x4", "4x2x4", "4x8x8", "8x2x4", "16x1x4")  # hosts, ranks of each, NICs of each
QUICK_SHAPES = ("2x1x2", "4x1x4", "4x2x4")
SIZES = (4 << 20, 64 << 20)
CLOSE = 1.03  # within this factor of the linear program everywhere, `multilevel` could replace it


@dataclass(frozen=True)
class Cell:
    """The times of both planners over the floor."""

    shape: str
    collective: Collective
    scenario: str
    size: int
    program: float
    multilevel: float

    @property
    def ratio(self) -> float:
        return self.multilevel / self.program


def modelled_time(algorithm: str, collective: Collective, topology: Topology, speeds: Speeds, root: int = 0) -> float:
    """Returns the time of the compiled plan's busiest NIC, as a multiple of the best time on a healthy cluster.

    A NIC's id is its index in `speeds`, plus one. Raises ValueError if the compiler refuses the algorithm.
    """
    host_of = topology.host_of_rank
    ids = np.arange(1, speeds.size + 1).reshape(speeds.shape)
    where = {**topology.to_dict(), "nics": ids[list(host_of)].ravel().tolist()}
    plan = Plan(compiler.compile_built_in(algorithm, collective, where, root)).to_dict()
    sent, received = np.zeros((2, *speeds.shape))
    for rank in plan["rank_plans"]:
        for connection in (rank["connections"][s["send"]] for b in rank["thread_blocks"] for s in b if s["send"] >= 0):
            source, target = host_of[rank["rank"]], host_of[connection["peer"]]
            if source != target:
                sent[source, connection["rail"]] += 1
                received[target, connection["rail"]] += 1
    chunks = np.maximum(sent, received)
    with np.errstate(divide="ignore"):
        busiest = float((chunks[chunks > 0] / speeds[chunks > 0]).max())
    # The unit of data is a whole buffer; of an AllToAll, those of a host's ranks together.
    blocks = {"AllReduce": 1, "Broadcast": 1, "AllToAll": topology.ranks**2 // topology.hosts}
    whole: int = plan["chunks_per_block"] * blocks.get(collective, topology.ranks)
    return busiest / whole / healthy_time(collective, *speeds.shape)


def compare(collective: Collective, topology: Topology, speeds: Speeds, size: int) -> tuple[float, float] | None:
    """Returns the times of the linear program and of `multilevel` over the floor; None if the agents would not heal.

    Of a Broadcast, each is the worse one of a root on a healthy host and a root beside a slow NIC.
    """
    health, ranks_per_host = rounded_down(speeds), topology.ranks // topology.hosts
    program, worst = plan_for(collective, health, size, ranks_per_host=ranks_per_host), float(health.min())
    if not GainRule().wants(worst, 1 - program.predicted * worst, healing=False):
        return None
    general = multilevel_for(size, [(nic + 1, int(left * 100)) for nic, left in enumerate(health.ravel()) if left < 1])
    root_hosts = (0, int(speeds.sum(axis=1).argmin())) if collective == "Broadcast" else (0,)

    def over_floor(algorithm: str, host: int) -> float:
        try:
            time = modelled_time(algorithm, collective, topology, speeds, host * ranks_per_host)
        except ValueError as error:
            if "no faster way" not in str(error):
                raise
            time = 1 / speeds.min()  # the normal schedule stays, and waits for the worst NIC
        return float(time / floor(collective, speeds, host))

    first, second = (max(over_floor(each, host) for host in root_hosts) for each in (program.algorithm, general))
    return first, second


def cells_of(shape: str) -> Iterator[Cell]:
    """Yields the cases of `failslow` that fit the shape."""
    topology = Topology.parse(shape)
    for scenario in scenarios(FRACTIONS, more=True, nics=topology.rails):
        if scenario.caps and all(cap.host < topology.hosts and cap.nic < topology.rails for cap in scenario.caps):
            speeds = capacities(topology.hosts, topology.rails, scenario.caps)
            for collective, size in product(COLLECTIVES, SIZES):
                if times := compare(collective, topology, speeds, size):
                    yield Cell(shape, collective, scenario.name, size, *times)


def row_of(cells: list[Cell]) -> list[str]:
    """Sums up the cells of one shape and collective, and shows the one in which `multilevel` is furthest behind."""
    worst = max(cells, key=lambda cell: cell.ratio)
    counts = [len(cells), sum(cell.ratio > CLOSE for cell in cells), sum(cell.ratio < 1 / CLOSE for cell in cells)]
    figures = (f"{value:.3f}" for value in (worst.program, worst.multilevel, worst.ratio))
    return [
        f"{worst.shape} {worst.collective}",
        *map(str, counts),
        f"{worst.scenario}, {format_size(worst.size)}",
        *figures,
    ]


def main() -> int:
    """Entry point: 0, 1 if --check and `multilevel` has come so close that the linear program is no longer needed."""
    given = parser(__doc__).parse_args()
    shapes = QUICK_SHAPES if given.quick else SHAPES
    cells = [cell for shape in shapes for cell in cells_of(shape)]
    groups = ([c for c in cells if (c.shape, c.collective) == key] for key in product(shapes, COLLECTIVES))
    print(f"Modelled times over the floor. Behind, ahead: cases where multilevel differs by more than {CLOSE - 1:.0%}.")
    headers = ["hosts x ranks x NICs", "cases", "behind", "ahead", "worst case", "program", "multilevel", "ratio"]
    print(table(headers, [row_of(group) for group in groups if group]) + "\n")
    gap = Result("multilevel over the program, worst case", max(c.ratio for c in cells), CLOSE, "x", at_least=True)
    return finish(given, {}, [gap], cells=[asdict(cell) for cell in cells])
