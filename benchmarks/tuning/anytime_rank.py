"""One rank of anytime.py: iterations of computation (a sleep) and an AllReduce whose result is checked."""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path

import numpy as np

from theseus_py import Communicator, anytime

COMPUTE_SECONDS = 0.05


def main() -> None:
    """Entry point of a rank. Rank 0 prints each iteration as JSON."""
    parser = argparse.ArgumentParser()
    parser.add_argument("size", type=int)
    parser.add_argument("iterations", type=int)
    for name in ("--topology", "--folder", "--plan"):
        parser.add_argument(name, type=Path)
    given = parser.parse_args()
    values = np.arange(given.size // 4, dtype=np.int32)
    with Communicator.from_env() as world:
        if world.rank == 0 and (given.topology or given.folder):
            anytime.attach(given.topology, folder=given.folder)
        plan = None if given.plan is None else world.load_plan(given.plan.read_bytes())
        for _ in range(given.iterations):
            began = time.time()
            time.sleep(COMPUTE_SECONDS)
            data = values + world.rank
            world.all_reduce(data, plan=plan)
            if not np.array_equal(data, values * world.ranks + sum(range(world.ranks))):
                raise RuntimeError("a wrong sum")
            if world.rank == 0:
                schedule = plan.name if plan else world.explain("AllReduce", len(data), "int32").chosen
                print(json.dumps({"began": began, "ended": time.time(), "schedule": schedule}), flush=True)
