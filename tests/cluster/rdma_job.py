"""A process of a job on the emulated libibverbs: `rdma_job.py ranks` or `rdma_job.py plugin`.

After each iteration it logs the class selectors that its queue pairs have sent with.
"""

import ctypes
import itertools
import os
import sys
import time
from collections.abc import Callable

import numpy as np

import theseus_py
from benchmarks.verbs.net_harness import STEP_BYTES, STEPS, VERSIONS, End, Plugin, transfer
from theseus_py.drop_in import NET_PLUGIN, library_path


def ranks() -> Callable[[], object]:
    world = theseus_py.Communicator.from_env()
    return lambda: world.all_reduce(np.ones(1000, np.float32))


def plugin() -> Callable[[], object]:
    loaded = Plugin(str(library_path(NET_PLUGIN)), VERSIONS[-1])
    sender, receiver = (End(loaded, end, STEPS, STEP_BYTES) for end in loaded.pair())
    return lambda: transfer(sender, receiver, [4096])


if __name__ == "__main__":
    verbs = ctypes.CDLL(os.environ["VERBS_LIBRARY"], ctypes.RTLD_GLOBAL)
    iterate = {"ranks": ranks, "plugin": plugin}[sys.argv[1]]()
    for step in itertools.count():
        iterate()
        selectors = verbs.emulated_verbs_classes(b"emulated0")
        print(f"iter {step}: loss 1.0, time 50.00ms, mfu -100.00%")
        print("selectors", *(each for each in range(1, 8) if selectors >> each & 1), flush=True)
        time.sleep(0.05)
