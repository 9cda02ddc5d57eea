"""What the ranks of test_pid_namespaces.py do; started like those of bodies.py."""

from __future__ import annotations

import os
import time

import numpy as np
from process.bodies import join, main, say

import theseus_py
from theseus_py import device


def exchange(rank: int, ranks: int, memory: str) -> None:
    """Send enough to be passed by reference, then reduce; rank 1 is late."""
    elements = 100_000
    host = theseus_py.empty(elements) if memory == "shared" else np.empty(elements, np.float32)
    host[:] = 11 if rank == 0 else -1
    with join(rank, ranks) as communicator:
        data = device.from_numpy(host) if memory == "gpu" else host
        if rank == 0:
            communicator.send(data, 1)
        else:
            time.sleep(0.2)
            communicator.recv(data, 0)
        communicator.all_reduce(data)
        result = data.numpy() if memory == "gpu" else data
        say("result", values=np.unique(result).tolist(), pid=os.getpid())


if __name__ == "__main__":
    main(globals())
