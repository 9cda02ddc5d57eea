"""The real job of cluster_scale.py: one rank and one agent on each of many virtual hosts, and a NIC that gets slow."""

from __future__ import annotations

import math
import time
from statistics import median

from benchmarks.harness import Result, format_time
from benchmarks.healing.nic_caps import Cap
from benchmarks.healing.nic_job import JobError, NicJob
from benchmarks.healing.nic_variants import adapted_variant
from theseus_py.testbed import Shape

__all__ = ["JobError", "heal"]

# Slow enough that a few cores can move what all NICs carry.
_RATE = 50e6
_NICS = 2
_BYTES = 4 << 20
_SLOW = Cap(1, 1, 0.1)
_RUNS = 3
# A real host has a core for its agent. As one among 128 processes, the leader would miss its heartbeats.
_RANK_NICENESS = 15
_HEALING_SECONDS = 120.0
# Failover alone leaves the slow host one of its two NICs, which doubles the time.
_TARGET = 1.5


def heal(hosts: int) -> list[Result]:
    """Runs AllReduces before and after the cap, and checks every sum. Raises JobError."""
    shape = Shape(hosts, _NICS, _RATE)
    title = f"{hosts} virtual hosts: healed, emulated"
    with adapted_variant().start(shape, _BYTES, 1) as job:
        job.run("all_reduce", _BYTES)  # opens the connections
        _wait_for_agents(job)
        job.ask({"do": "nice", "by": _RANK_NICENESS})
        healthy = _median_seconds(job)
        job.cap([_SLOW])
        capped = time.monotonic()
        while not (schedule := job.explain("all_reduce", _BYTES)).startswith("heal."):
            if time.monotonic() > capped + _HEALING_SECONDS:
                print(f"{hosts} hosts still run {schedule} {_HEALING_SECONDS:g} s after the cap\n")
                return [Result(title, math.inf, _TARGET, "x healthy")]
            job.run("all_reduce", _BYTES)
        switched = time.monotonic() - capped
        job.run("all_reduce", _BYTES)
        healed = _median_seconds(job)
    print(
        f"emulated, {shape.describe()}: AllReduce takes {format_time(healthy)} healthy and {format_time(healed)} with "
        f"{schedule}, which was in use {format_time(switched)} after the cap\n"
    )
    return [Result(title, healed / healthy, _TARGET, "x healthy")]


def _wait_for_agents(job: NicJob) -> None:
    """An agent takes most of a second of processor time to start, which would count as the job's on shared cores."""
    deadline = time.monotonic() + _HEALING_SECONDS
    while not job.ask({"do": "slow NICs"})[0]["watched"]:
        if time.monotonic() > deadline:
            raise JobError(f"the agents do not watch the NICs {_HEALING_SECONDS:g} s after the start")
        time.sleep(0.5)


def _median_seconds(job: NicJob) -> float:
    return median(job.run("all_reduce", _BYTES).seconds for _ in range(_RUNS))
