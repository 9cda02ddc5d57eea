"""The ranks of jobs that run until their test ends them."""

import itertools
import time

import numpy as np

from real_nccl.cases import all_reduce


def sums(rank, count, steps=None):
    """Prints a line after each AllReduce. The rank idles while the job's folder has a file "pause" + its number."""
    comm, data = rank.join(), rank.on_gpu(np.zeros(count, np.float32))
    for step in itertools.islice(itertools.count(), steps):
        while (rank.folder / f"pause{rank.number}").exists():
            time.sleep(0.05)
        data[:] = step % 100
        began = time.monotonic()
        rank.check(all_reduce(rank, comm, data), comm)
        rank.synchronize()
        assert (data == step % 100 * rank.ranks).all()
        print(f"step {step} took {time.monotonic() - began:.3f} s", flush=True)
    rank.check(rank.nccl.ncclCommDestroy(comm))
