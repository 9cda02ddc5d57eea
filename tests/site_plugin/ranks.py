"""The ranks of real_nccl/test_site_net_plugin.py."""

from pathlib import Path
from typing import Any

import numpy as np
from real_nccl.cases import check_sum

from benchmarks.rigs.rank import all_reduce


def sums_until_stopped(rank: Any, stop: str) -> None:
    """Prints a line after each checked sum."""
    comm, stops = rank.join(), rank.on_gpu(np.zeros(1, np.float32))
    while not stops[0]:
        check_sum(rank, comm, 100_001)
        print("summed", flush=True)
        stops[0] = Path(stop).exists()
        rank.check(all_reduce(rank, comm, stops), comm)
        rank.synchronize()
    rank.check(rank.nccl.ncclCommDestroy(comm))
