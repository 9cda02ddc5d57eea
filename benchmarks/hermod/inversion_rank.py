"""One rank of hermod_inversion.py: a large transfer, and small urgent ones that come while it is under way.

Ranks 0 and 1 (or 0 and 2, and 1 and 3, where each transfer has processes of its own) are on two virtual hosts. All
times are of CLOCK_MONOTONIC, which the processes of a machine share.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import threading
import time
from collections.abc import Iterator

import numpy as np

import hermod
from theseus_py import Communicator, spawn

FIRST = 4096  # bytes whose arrival says that the coflow has started
PAUSE = 0.03


@contextlib.contextmanager
def tagged(tags: bool, kind: str) -> Iterator[None]:
    """What is sent inside belongs to a coflow of this type, of layer 3 and micro-batch 0."""
    with hermod.coflow(micro_batch=0, type=kind, layer=3) if tags else contextlib.nullcontext():
        yield


def run_large(communicator: Communicator, size: int, tags: bool) -> None:
    """A data-parallel transfer from rank 0 to rank 1; reports from when to when it was under way."""
    data = np.zeros(size, np.uint8)
    begin = time.monotonic()
    with tagged(tags, "dp"):
        if communicator.rank == 0:
            communicator.send(data, 1)
        else:
            communicator.recv(data, 0)
    spawn.report("large", begin=begin, end=time.monotonic(), sends=communicator.rank == 0)


def run_small(communicator: Communicator, size: int, count: int, tags: bool) -> None:
    """Expert-parallel transfers; reports when each was sent, when its first bytes were there, and when its last."""
    data = np.zeros(size, np.uint8)
    first, rest = data[:FIRST], data[FIRST:]
    with tagged(tags, "ep"):
        for _ in range(count):
            if communicator.rank == 0:
                time.sleep(PAUSE * random.uniform(0.5, 1.5))
                first[:8] = np.frombuffer(np.float64(time.monotonic()).tobytes(), np.uint8)
                communicator.send(first, 1)
                communicator.send(rest, 1)
                continue
            communicator.recv(first, 0)
            arrived = time.monotonic()
            communicator.recv(rest, 0)
            sent = float(np.frombuffer(first[:8].tobytes(), np.float64)[0])
            spawn.report("small", sent=sent, arrived=arrived, complete=time.monotonic())


def main() -> None:
    """Entry point of a rank."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--large", type=int, required=True, help="bytes; 0: no such transfer")
    parser.add_argument("--small", type=int, required=True, help="bytes")
    parser.add_argument("--count", type=int, required=True)
    parser.add_argument("--tags", type=int, required=True)
    given = parser.parse_args()
    with Communicator.from_env() as world:
        # Two ranks have both communicators; of four, every other one has one of them.
        apart = world.ranks == 4
        mine = world.split(world.rank % 2 if apart else 0)
        assert mine is not None
        other = mine if apart else world.split(0)
        assert other is not None
        work = []
        if given.large and (not apart or world.rank % 2 == 0):
            work.append(threading.Thread(target=run_large, args=(mine, given.large, given.tags)))
        if not apart or world.rank % 2 == 1:
            work.append(threading.Thread(target=run_small, args=(other, given.small, given.count, given.tags)))
        for each in (mine, other):
            each.barrier()
        world.barrier()
        for thread in work:
            thread.start()
        for thread in work:
            thread.join()
        world.barrier()
