"""What a torch.distributed call of 8 bytes costs on Theseus, over torch's "fake" backend, which does nothing.

One rank, so that no message is in the figure. Both groups, and gloo for comparison, are called in turns in one process;
the cost is the difference of medians. The flight recorder is on, as by default; the fake backend does not feed it.
"""

from __future__ import annotations

import importlib
import os
import sys
import time
from collections.abc import Callable
from statistics import median
from typing import Any

from benchmarks.harness import Result, describe, finish, format_time, in_words, parser

TARGET_US = 3.0
BACKENDS = ("fake", "theseus", "gloo")
CALLS_IN_A_ROW = 200
# It waits for another thread, so it has no target.
ASYNCHRONOUS = "all_reduce(async_op=True).wait()"


def measure(rounds: int) -> dict[str, dict[str, list[float]]]:
    """Seconds a call, a value a round, by call and backend."""
    import torch
    import torch.distributed as dist
    from torch._C._distributed_c10d import HashStore

    importlib.import_module("torch.testing._internal.distributed.fake_pg")  # registers "fake"
    importlib.import_module("theseus_py.torch")
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("theseus", store=HashStore(), rank=0, world_size=1)
    groups = {name: dist.new_group(backend=name) for name in BACKENDS}
    tensor, output = torch.ones(2), torch.ones(2)
    calls: dict[str, Callable[[Any], Any]] = {
        "all_reduce": lambda group: dist.all_reduce(tensor, group=group),
        "broadcast": lambda group: dist.broadcast(tensor, 0, group),
        "all_gather": lambda group: dist.all_gather([output], tensor, group),
        "all_to_all_single": lambda group: dist.all_to_all_single(output, tensor, group=group),
        "barrier": lambda group: dist.barrier(group),
        ASYNCHRONOUS: lambda group: dist.all_reduce(tensor, group=group, async_op=True).wait(),
    }
    samples: dict[str, dict[str, list[float]]] = {name: {backend: [] for backend in BACKENDS} for name in calls}
    for _ in range(rounds):
        for name, call in calls.items():
            for backend, group in groups.items():
                begun = time.perf_counter()
                for _ in range(CALLS_IN_A_ROW):
                    call(group)
                samples[name][backend].append((time.perf_counter() - begun) / CALLS_IN_A_ROW)
    dist.destroy_process_group()
    return samples


def main() -> int:
    """Entry point: 0, or 1 if --check and a target is missed."""
    given = parser(__doc__).parse_args()
    rounds = 41 if given.quick else 201
    machine = describe()
    print(in_words(machine) + f"; medians of {rounds} x {CALLS_IN_A_ROW} calls")
    samples = measure(rounds)
    results = []
    for name, by_backend in samples.items():
        times = {backend: median(values) for backend, values in by_backend.items()}
        print(f"{name}: " + ", ".join(f"{backend} {format_time(seconds)}" for backend, seconds in times.items()))
        if name != ASYNCHRONOUS:
            results.append(Result(f"{name} over fake", (times["theseus"] - times["fake"]) * 1e6, TARGET_US, "us"))
    return finish(given, machine, results, samples=samples)


if __name__ == "__main__":
    sys.exit(main())
