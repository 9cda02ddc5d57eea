"""A rank of drawn_networks.py: stepping_rank.py COLLECTIVE. Rank 0 prints the end of each step."""

from __future__ import annotations

import sys
import time

import numpy as np

import theseus_py

COUNT = 3 << 17
COMPUTE_SECONDS = 0.05


def main(collective: str) -> None:
    """Runs until it is killed."""
    with theseus_py.Communicator.from_env() as world:
        whole, part = np.zeros(COUNT, "float32"), np.zeros(COUNT // world.ranks, "float32")
        buffers = {"all_reduce": (whole,), "all_gather": (part, whole), "reduce_scatter": (whole, part)}[collective]
        draw = np.random.default_rng(world.rank)
        while True:
            # With equal pauses, TCP locks into one of several cycles, whose times differ by a tenth.
            time.sleep(COMPUTE_SECONDS * draw.uniform(0, 2))
            getattr(world, collective)(*buffers)
            if world.rank == 0:
                print("step", time.monotonic(), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
