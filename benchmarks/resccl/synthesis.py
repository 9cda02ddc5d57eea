"""Synthesised AllGather against the known optima of bandwidth, and how long the search takes. All times are modelled.

Each machine is synthesised for 1 GiB. The last schedule is judged twice: the bandwidth that its busiest link allows,
against the optimum; and its predicted time, against flowsim's run of the compiled plan.
"""

from __future__ import annotations

import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness import Result, describe, finish, in_words, parser, table
from resccl.fabric import Fabric, load
from resccl.study import simulate
from resccl.synthesis import synthesise

SIZE = 1 << 30
MOST_BELOW_OPTIMUM, MOST_FROM_CLAIM = 1.0, 5.0  # per cent
MOST_SECONDS = {32: 10.0, 256: 300.0}  # by GPUs
QUICK_GPUS = 16


def links(gigabytes: int, *by_lanes: tuple[int, list[tuple[int, int]]]) -> str:
    """Return a cluster file's `links` from pairs of GPUs, grouped by their lanes of `gigabytes` GB/s."""
    return f"links = {[[a, b, f'{lanes * gigabytes}GB'] for lanes, pairs in by_lanes for a, b in pairs]}"


def twice(pairs: list[tuple[int, int]], apart: int) -> list[tuple[int, int]]:
    """Return the pairs of one half of a host, and those of the other."""
    return pairs + [(a + apart, b + apart) for a, b in pairs]


A100 = 'gpus = 8\nnvswitch = "300GB"\nnics = 8\nnic_speed = "25GB"'
H100 = 'gpus = 8\nnvswitch = "450GB"\nnics = 8\nnic_speed = "50GB"'
MI250 = 'gpus = 16\nnics = 16\nnic_speed = "16GB"\n' + links(
    50,
    (4, twice([(0, 1), (2, 3), (4, 5), (6, 7)], 8)),
    (2, twice([(0, 4), (3, 7)], 8)),
    (1, twice([(0, 2), (1, 2), (1, 3), (1, 5), (2, 6)], 8)),
    (1, [(4, 12), (5, 13), (5, 14), (6, 13), (6, 14), (7, 15)]),
)
DGX1 = "gpus = 8\n" + links(
    25,
    (2, [*twice([(0, 3), (1, 2), (2, 3)], 4), (0, 4), (1, 5)]),
    (1, [*twice([(0, 1), (0, 2), (1, 3)], 4), (2, 6), (3, 7)]),
)
TORUS = "gpus = 16\n" + links(1, (1, [(g, p) for g in range(16) for p in (g // 4 * 4 + (g + 1) % 4, (g + 4) % 16)]))


@dataclass(frozen=True)
class Machine:
    """`optimum` is in GB/s: N times the least, over sets that leave out a GPU, of bandwidth out over GPUs in."""

    name: str
    host: str
    hosts: int
    optimum: float

    def fabric(self) -> Fabric:
        """Return it as a user would get it, through a cluster file."""
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "cluster.toml")
            file.write_text(f"version = 1\n[[hosts]]\ncount = {self.hosts}\n{self.host}\n")
            return load(file)


MACHINES = (
    Machine("A100 1x8", A100, 1, 2400 / 7),
    Machine("A100 2x8", A100, 2, 1040 / 3),
    Machine("A100 4x8", A100, 4, 800 / 3),
    Machine("H100 2x8", H100, 2, 1600 / 3),
    Machine("H100 4x8", H100, 4, 16000 / 31),
    Machine("MI250 1x16", MI250, 1, 2400 / 7),
    Machine("MI250 2x16", MI250, 2, 5312 / 15),
    Machine("MI250 4x16", MI250, 4, 1024 / 3),
    Machine("DGX-1", DGX1, 1, 1200 / 7),
    Machine("torus 4x4", TORUS, 1, 64 / 15),
    Machine("A100 32x8", A100, 32, 6400 / 31),
    Machine("MI250 16x16", MI250, 16, 4096 / 15),
)


def measure(machine: Machine, fabric: Fabric, simulated: bool) -> dict[str, float]:
    """Return GB/s, and processor seconds of the search, which uses one core and includes verifying each plan."""
    start, firsts = time.process_time(), []
    for found in synthesise(fabric, "AllGather", SIZE):
        firsts.append((time.process_time() - start, found))
    seconds, best = time.process_time() - start, firsts[-1][1]
    return {
        "gpus": fabric.ranks,
        "optimum": machine.optimum,
        "bound": 1e-9 / best.bound.seconds_per_byte,
        "links": SIZE / best.link_seconds / 1e9,
        "predicted": SIZE / best.seconds / 1e9,
        **({"flowsim": SIZE / simulate(best.plan, fabric, SIZE).seconds / 1e9} if simulated else {}),
        "thread_blocks": best.plan.thread_blocks,
        "chunks": best.plan.summary["chunks_per_block"] * fabric.ranks,
        "first_seconds": firsts[0][0],
        "seconds": seconds,
    }


def judge(rows: dict[str, dict[str, float]]) -> list[Result]:
    """Return the worst row for each target."""
    below = {name: 100 * (1 - row["links"] / row["optimum"]) for name, row in rows.items()}
    wrong = {name: 100 * abs(1 - row["bound"] / row["optimum"]) for name, row in rows.items()}
    apart = {name: 100 * abs(row["predicted"] / row["flowsim"] - 1) for name, row in rows.items() if "flowsim" in row}
    targets = [
        ("bandwidth below the optimum", below, MOST_BELOW_OPTIMUM, "%"),
        ("bound from the optimum", wrong, 0.001, "%"),
        ("flowsim's time from the predicted", apart, MOST_FROM_CLAIM, "%"),
    ]
    for gpus, most in MOST_SECONDS.items():
        seconds = {name: row["seconds"] for name, row in rows.items() if row["gpus"] <= gpus}
        targets.append((f"whole search, up to {gpus} GPUs", seconds, most, "s"))
    return [
        Result(f"{what} ({max(values, key=values.__getitem__)})", max(values.values()), most, unit)
        for what, values, most, unit in targets
        if values
    ]


def main() -> int:
    """Entry point: 0, or 1 if --check and a target is missed."""
    made = parser(__doc__)
    made.add_argument("--only", action="append", choices=[each.name for each in MACHINES], help="may be repeated")
    made.add_argument("--simulate-up-to", type=int, default=64, metavar="GPUS", help="flowsim is slow beyond this")
    given = made.parse_args()
    machine = describe()
    print(in_words(machine) + "; processor seconds, modelled GB/s")
    rows = {}
    for each in MACHINES:
        fabric = each.fabric()
        if each.name in given.only if given.only else not given.quick or fabric.ranks <= QUICK_GPUS:
            rows[each.name] = measure(each, fabric, fabric.ranks <= given.simulate_up_to)
    rates, counts = ("optimum", "links", "predicted", "flowsim"), ("thread_blocks", "chunks")
    cells = [
        [
            name,
            *(f"{row[key]:.2f}" if key in row else "-" for key in rates),
            *(f"{row[key]:.0f}" for key in counts),
            *(f"{row[key]:.2f} s" for key in ("first_seconds", "seconds")),
        ]
        for name, row in rows.items()
    ]
    print(table(["", *rates, "TBs", "chunks", "first plan", "whole search"], cells))
    return finish(given, machine, judge(rows), samples=rows)


if __name__ == "__main__":
    sys.exit(main())
