"""Write an AllReduce algorithm, compile and verify it, and run the plan on ranks that are threads."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np

import resccl
import theseus_py

RANKS = 4

# The partial sum travels down the chain of ranks, and the last rank sends the total to all others.
chain = resccl.Algorithm("chain", "AllReduce", RANKS, chunks=1)
with chain.phase("reduce") as phase:
    for rank in range(RANKS - 1):
        phase.recv_reduce_copy(rank, rank + 1, step=rank, chunk=0)
with chain.phase("broadcast") as phase:
    for rank in range(RANKS - 1):
        phase.send(RANKS - 1, rank, step=0, chunk=0)
plan = resccl.compile(chain, resccl.Topology.uniform(1, RANKS))


def run_rank(communicator: theseus_py.Communicator) -> list[float]:
    """Load the plan, which is a collective call, and run one request on it."""
    with communicator:
        data = np.full(2, communicator.rank + 1, np.float32)
        communicator.all_reduce(data, plan=communicator.load_plan(plan))
        return list(map(float, data))


with ThreadPoolExecutor(RANKS) as threads:
    results = list(threads.map(run_rank, theseus_py.init_all(RANKS)))
print(results)
assert results == [[10, 10]] * RANKS
