"""One rank of diagnose.py: a training loop over sub-groups and a pipeline, with faults that a file orders."""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path

import numpy as np

from theseus_py import Communicator, spawn

COMPUTE_SECONDS = 0.02
LATE_SECONDS = 0.15
STAGES = 4


def main() -> None:
    """Entry point of a rank; it ends when its process is ended."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--orders", type=Path, required=True, help="a file with a fault and a rank, such as 'late 5'")
    orders = parser.parse_args().orders
    spawn.die_with_parent()
    world = Communicator.from_env(name="world")
    rank, stage = world.rank, world.rank % STAGES
    data_parallel = world.split(stage, rank, name=f"dp{stage}")
    pipeline = world.split(rank // STAGES, rank, name=f"pp{rank // STAGES}")
    assert data_parallel is not None
    assert pipeline is not None
    gradients, activations, loss = np.ones(1 << 18, np.float32), np.ones(1024, np.float32), np.ones(1, np.float32)
    spawn.report("started", pid=os.getpid())
    while True:
        order = orders.read_text()
        time.sleep(COMPUTE_SECONDS + (LATE_SECONDS if order == f"late {rank}" else 0))
        if stage > 0:
            pipeline.recv(activations, stage - 1)
        if stage < STAGES - 1:
            pipeline.send(activations, stage + 1)
        if order != f"skip {rank}":
            data_parallel.all_reduce(gradients, op="max")
        world.all_reduce(loss, op="max")


if __name__ == "__main__":
    main()
