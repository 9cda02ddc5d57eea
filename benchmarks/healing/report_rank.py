"""One rank of report.py: `report_rank.py STEPS BYTES COMPUTE_SECONDS`. Rank 0 prints when each step ends."""

from __future__ import annotations

import sys
import time

import numpy as np

from theseus_py import Communicator


def main() -> None:
    """Entry point of a rank."""
    steps, size, compute = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
    gradients, sums = np.ones(size // 4, np.float32), np.empty(size // 4, np.float32)
    with Communicator.from_env() as communicator:
        for step in range(steps):
            time.sleep(compute)
            communicator.all_reduce(gradients, sums)
            if communicator.rank == 0:
                print("step", step + 1, time.monotonic(), flush=True)
        if not np.all(sums == communicator.ranks):
            sys.exit("the sums are wrong")


if __name__ == "__main__":
    main()
