"""What plans and healing cost as a job grows to 256 hosts of 8 ranks and 8 NICs, and one real job on 64 virtual hosts.

Seconds are processor time. The plans of each size are built in a new process, and their memory is what its peak grows
by. A figure for a plan is the worst of AllReduce, AllGather and ReduceScatter, normal and healed, with shared and with
own NICs, on a rank beside the slow NIC.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.harness import Result, describe, finish, format_time, in_words, parser, table
from benchmarks.healing import scale_job, scale_monitor
from benchmarks.healing.scale_model import simulated_time
from resccl import Plan
from resccl import _core as compiler
from theseus_common.supervisor import python_command
from theseus_py import _core
from theseus_py.dtypes import Collective
from theseus_py.healing.plan import multilevel_for
from theseus_py.healing.publish import Cluster, Published, decide

NICS = 8  # and ranks of a host
SIZE = 1 << 30
TARGET_HOSTS = 256
LARGEST_HOSTS = 2048
SLOW_HOST, SLOW_RAIL, SLOW_SPEED = 1, 2, 0.1
COLLECTIVES = {
    "AllReduce": Collective.ALL_REDUCE,
    "AllGather": Collective.ALL_GATHER,
    "ReduceScatter": Collective.REDUCE_SCATTER,
}
MB = 1e6


@dataclass(frozen=True)
class PlanCost:
    """Of one rank."""

    seconds: float
    memory: float
    connections: int


def nics_of(hosts: int, own: bool) -> np.ndarray:
    """Returns the NIC of each rank and rail."""
    nics = np.arange(hosts * NICS)
    return nics.reshape(-1, 1) if own else np.repeat(nics.reshape(hosts, NICS), NICS, axis=0)


def topology_of(nics: np.ndarray) -> dict[str, Any]:
    """Returns the topology as the compiler takes it."""
    hosts = [rank // NICS for rank in range(len(nics))]
    return {"host_of_rank": hosts, "rails": nics.shape[1], "nics": nics.ravel().tolist()}


def healed_algorithm() -> str:
    """Returns the algorithm around the slow NIC."""
    return multilevel_for(SIZE, [(SLOW_HOST * NICS + SLOW_RAIL, int(SLOW_SPEED * 100))])


def peak_memory() -> int:
    """Returns the most bytes that this process has held since the last call."""
    found = re.search(r"VmHWM:\s*(\d+) kB", Path("/proc/self/status").read_text())
    assert found is not None
    Path("/proc/self/clear_refs").write_text("5")
    return int(found[1]) << 10


def build_plans(hosts: int) -> PlanCost:
    """Builds each plan in this process. Memory that a plan frees stays with the process, so the peak covers all."""
    rank = SLOW_HOST * NICS + SLOW_RAIL + 1
    topologies = [topology_of(nics_of(hosts, own)) for own in (False, True)]
    peak_memory()
    before = peak_memory()
    seconds, plans = 0.0, []
    for (name, collective), topology in product(COLLECTIVES.items(), topologies):
        normal = _core.explain(int(collective), SIZE, hosts * NICS, hosts, topology["rails"])["chosen"]
        for algorithm in (normal, healed_algorithm()):
            begin = time.process_time()
            plans.append(compiler.compile_built_in(algorithm, name, topology, rank=rank))
            seconds = max(seconds, time.process_time() - begin)
    memory = peak_memory() - before
    return PlanCost(seconds, memory, max(len(Plan(plan).rank_plan(rank)["connections"]) for plan in plans))


def plan_cost(hosts: int) -> PlanCost:
    """Runs build_plans in a new process."""
    command = python_command("benchmarks.healing.cluster_scale", "--one", str(hosts))
    return PlanCost(**json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout))


def planning_seconds(hosts: int) -> float:
    """Returns the time in which the leader turns a new health map into records."""
    health = np.ones((hosts, NICS))
    health[SLOW_HOST, SLOW_RAIL] = SLOW_SPEED
    begin = time.process_time()
    records = decide(Published(), health, Cluster(hosts, NICS, NICS))
    seconds = time.process_time() - begin
    assert any(record["kind"] == "schedule" for record in records)
    return seconds


def time_over_floor(hosts: int) -> float:
    """Returns the modelled time of the healed AllReduce, with own NICs, over the least that any schedule needs."""
    nics = nics_of(hosts, own=True)
    speeds = np.ones(hosts * NICS)
    speeds[SLOW_HOST * NICS + SLOW_RAIL] = SLOW_SPEED
    algorithm = compiler.built_in(healed_algorithm(), "AllReduce", topology_of(nics))
    # All NICs together carry the data 2 (n - 1) times, and every host sends it at least once.
    floor = algorithm["chunks"] * max(2 * (hosts - 1) / speeds.sum(), 1 / (NICS - 1 + SLOW_SPEED))
    return float(simulated_time(algorithm, NICS, nics, speeds) / floor)


def measure(hosts: int, simulates: bool) -> dict[str, float]:
    """Returns the figures of one size of job."""
    figures: dict[str, float] = asdict(plan_cost(hosts))
    if hosts <= TARGET_HOSTS:
        figures["planning"] = planning_seconds(hosts)
        figures["host step"], figures["leader step"] = scale_monitor.step_seconds(hosts, NICS)
    if simulates:
        figures["over floor"] = time_over_floor(hosts)
    return figures


def growth_table(samples: dict[int, dict[str, float]]) -> str:
    """One row for each size; after a figure, the factor by which it has grown for each doubling of the hosts."""
    columns: dict[str, tuple[str, Callable[[float], str]]] = {
        "seconds": ("a rank's plan", format_time),
        "memory": ("its memory", lambda value: f"{value / MB:.1f} MB"),
        "connections": ("connections", str),
        "planning": ("a new map", format_time),
        "host step": ("a host's step", format_time),
        "leader step": ("leader's step", format_time),
        "over floor": ("over floor (modelled)", "{:.3f}".format),
    }
    rows, smaller = [], 0
    for hosts, figures in samples.items():
        cells = [str(hosts * NICS)]
        for key, (_, show) in columns.items():
            cells.append(show(figures[key]) if key in figures else "-")
            if key in figures and key != "over floor" and samples.get(smaller, {}).get(key):
                cells[-1] += f" (x{(figures[key] / samples[smaller][key]) ** (1 / math.log2(hosts / smaller)):.1f})"
        rows.append(cells)
        smaller = hosts
    return table(["ranks", *(title for title, _ in columns.values())], rows)


def results_of(samples: dict[int, dict[str, float]]) -> list[Result]:
    """Compares the figures with their targets."""
    at, name = samples[TARGET_HOSTS], f"{TARGET_HOSTS * NICS} ranks"
    simulated = max(hosts for hosts, figures in samples.items() if "over floor" in figures)
    return [
        Result(f"{name}: a rank's plan", at["seconds"] * 1e3, 100, "ms"),
        Result(f"{name}: its memory", at["memory"] / MB, 50, "MB"),
        Result(f"{name}: a rank's connections", at["connections"], 256, ""),
        Result(f"{name}: the leader's step", at["leader step"] * 1e3, 5, "ms"),
        Result(f"{name}: a new map planned", at["planning"], 1, "s"),
        Result(f"{simulated * NICS} ranks: healed, modelled", samples[simulated]["over floor"], 1.1, "x the floor"),
        Result(f"{LARGEST_HOSTS * NICS} ranks: a rank's plan", samples[LARGEST_HOSTS]["seconds"], 1, "s"),
    ]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    made = parser(__doc__)
    made.add_argument("--real-hosts", type=int, help="of the real job; 64 if not given, 8 with --quick, 0 for none")
    made.add_argument("--one", type=int, help=argparse.SUPPRESS)
    given = made.parse_args()
    if given.one:
        print(json.dumps(asdict(build_plans(given.one))))
        return 0
    machine = describe()
    print(f"{in_words(machine)}; {NICS} ranks and {NICS} NICs a host; one NIC at {SLOW_SPEED:g}")
    sizes = (32, TARGET_HOSTS, LARGEST_HOSTS) if given.quick else (16, 32, 64, 128, TARGET_HOSTS, LARGEST_HOSTS)
    samples = {hosts: measure(hosts, hosts <= (32 if given.quick else TARGET_HOSTS)) for hosts in sizes}
    print(f"\n{growth_table(samples)}\n")
    results = results_of(samples)
    real_hosts = (8 if given.quick else 64) if given.real_hosts is None else given.real_hosts
    try:
        results += scale_job.heal(real_hosts) if real_hosts else []
    except scale_job.JobError as error:
        print(error, file=sys.stderr)
        return 2
    return finish(given, machine, results, samples=samples)


if __name__ == "__main__":
    sys.exit(main())
