"""How long `theseus check` takes on many hosts, modelled.

The check's own steps and judges run on made-up outcomes of its parts, with one slow NIC and one slow GPU, which are
measured again. Their CPU time is measured. The time of each part is assumed, for hosts of 8 GPUs and 8 NICs.
"""

from __future__ import annotations

import math
import sys
import time
from collections import Counter
from typing import Any

import msgspec

from benchmarks.harness import Result, describe, finish, in_words, parser, table
from theseus_py.check.cluster.control import Control, Step
from theseus_py.check.cluster.hosts import Gpu, Nic
from theseus_py.check.cluster.page import page_of
from theseus_py.check.cluster.result import Result as Found
from theseus_py.check.cluster.steps import check_cluster
from theseus_py.check.row import Row
from theseus_py.check.runner import Outcome, Part
from theseus_py.finding import Finding

DEVICES = 8
TARGET_SECONDS = 300
# The seconds of each part, and what each doubling of its group's ranks adds, mostly for connecting them. A process
# needs 1 s to start Python, and 2 s more for CUDA. The rest is the parts' own waits and samples, and for the kernels'
# check a half of its limit.
ASSUMED = {
    "inventory.nics": (3, 0),
    "datagrams.exchange": (4, 0),
    "pair.measure": (3, 0),
    "rates.alone": (12, 0),
    "rates.links": (12, 0),
    "data.on_own_gpus": (23, 0),
    "data.on_host": (3, 2),
    "data.on_gpu": (10, 2),
    "libraries.measure": (8, 2),
    "rehearsal.rehearse": (12, 0),
}
PLUGIN_CHECK_SECONDS = 15


class ModelledControl(Control):
    """Stands for one launched process on each host."""

    def __init__(self, hosts: int) -> None:
        self.rank, self.job, self.agent = 0, "modelled", "on"
        self._hosts = hosts
        self.steps: Counter[str] = Counter()
        self.seconds = 0.0

    def gather[T](self, own: T, kind: type[T]) -> list[T]:
        values: list[Any] = [own] * self._hosts
        return [(f"host{rank}",) * 2 for rank in range(self._hosts)] if kind == tuple[str, str] else values  # type: ignore[misc]

    def run(self, step: Step, seconds: float) -> list[Outcome]:
        first = step[0][1]
        name = f"{first.module.rpartition('.')[2]}.{first.function}"
        fixed, each_doubling = ASSUMED[name]
        self.steps[name] += 1
        self.seconds += fixed + each_doubling * math.log2(first.seat.ranks if first.seat else 1)
        self.seconds += PLUGIN_CHECK_SECONDS * (first.name == "theseus run")
        is_slow = {
            part.seat.group for rank, part in step if part.seat and (rank, part.arguments.get("nic")) == (1, "ib1")
        }
        outcomes = [Outcome([Row("", "", values=each) for each in _values(*place, is_slow)]) for place in step]
        return msgspec.msgpack.decode(msgspec.msgpack.encode(outcomes), type=list[Outcome])


def _values(host: int, part: Part, slow_pairs: set[str]) -> list[dict[str, Any]]:
    if part.function == "nics":
        addresses = (f"10.{nic}.{host // 250}.{host % 250 + 1}" for nic in range(DEVICES))
        nics = [Nic(f"ib{n}", each, f"10.{n}.0.0/16", f"ib{n}", f"ib{n}", 4200) for n, each in enumerate(addresses)]
        return [{"nics": nics, "no_rdma": "", "has_rdma_devices": True, "devices": [], "copy": 1e10}]
    if part.function == "gpus":
        gpus = [Gpu("H100", f"gpu{ordinal}", 90, ordinal=ordinal) for ordinal in range(DEVICES)]
        return [{"gpus": gpus, "driver": "", "is_emulated": False, "nccl": "2.32.7"}]
    if part.function in ("alone", "links"):
        measure = "memory" if part.function == "alone" else "peer"
        rates = (1.0 if (host, ordinal) == (2, 0) else 2.0 for ordinal in part.arguments["ordinals"])
        return [{"rates": {measure: rate}, "devices": [], "symptoms": {}} for rate in rates]
    if part.module.endswith("pair") and part.seat:
        return [{"rate": 1e9 if part.seat.group in slow_pairs else 4e10, "latency": 1e-5}]
    if part.function == "exchange":
        return [{"heard": {nic["name"]: {nic["subnet"]: 1} for nic in part.arguments["nics"]}, "largest": []}]
    made: dict[str, list[dict[str, Any]]] = {
        "measure": [{"collective": "all_reduce", "bytes": 1 << 20, "seconds": 1e-3}],
        "rehearse": [{}],
    }
    return made.get(part.function, [])


class Pages:
    """Draws the page before each step, as the first process does."""

    def begins(self, doing: str, so_far: Found) -> None:
        page_of(so_far)

    def has_ended(self, rows: list[Row], findings: list[Finding]) -> None:
        pass


def modelled(hosts: int) -> tuple[ModelledControl, Found, float]:
    """Returns the steps and their assumed time, what the check has found, and its own CPU seconds."""
    control, start = ModelledControl(hosts), time.process_time()
    found = check_cluster(control, 45, Pages())
    return control, found, time.process_time() - start


def main() -> int:
    """Entry point: 0, or 1 if --check and the target is missed."""
    options = parser(__doc__)
    given, machine = options.parse_args(), describe()
    print(in_words(machine))
    rows, results = [], []
    for hosts in (8, 256) if given.quick else (8, 64, 256, 1024):
        control, found, own = modelled(hosts)
        if found.error or found.exclude != ["host1", "host2"]:
            raise RuntimeError(f"the check has not found the two faults: {found.error or found.findings}")
        rows.append([str(hosts), str(control.steps.total()), f"{control.seconds:.0f} s", f"{own:.2g} s"])
        target = TARGET_SECONDS if hosts == 256 else None
        results.append(Result(f"{hosts} hosts: time", control.seconds + own, target, "s"))
        results.append(Result(f"{hosts} hosts: rounds of NICs", control.steps["pair.measure"], None, "rounds"))
    print(table(["hosts", "steps", "their assumed time", "judging, measured"], rows))
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
