"""A rank of test_startup.py: joins in the way that its argument names, and prints the sum of VALUE or its error."""

from __future__ import annotations

import multiprocessing
import os
import resource
import sys

import numpy as np

import theseus_py
from theseus_py import Communicator


def total(communicator: Communicator) -> int:
    with communicator:
        data = np.full(1 << 16, int(os.environ.get("VALUE", "1")), np.int32)
        communicator.all_reduce(data)
        if "HOLD" in os.environ:
            print("joined", flush=True)
            sys.stdin.readline()
        return int(data[-1])


def join(unique_id: bytes, rank: int) -> int:
    return total(Communicator.init(unique_id, int(os.environ["WORLD_SIZE"]), rank))


def by_comm_id() -> int:
    return join(theseus_py.create_unique_id(), int(os.environ["RANK"]))


def by_launcher() -> int:
    return total(Communicator.from_env())


def as_another_user() -> int:
    unique_id = theseus_py.create_unique_id()
    os.seteuid(65534)
    return join(unique_id, int(os.environ["RANK"]))


def with_few_files() -> int:
    resource.setrlimit(resource.RLIMIT_NOFILE, (16, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    return by_comm_id()


def out_of_files() -> int:
    unique_id = theseus_py.create_unique_id()
    limit = len(os.listdir("/proc/self/fd")) + 9
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    return join(unique_id, 0)


def forks_its_ranks() -> list[int]:
    """Its children join under an id made before the fork, and then one of them with this process."""
    sums = []
    first = theseus_py.create_unique_id()
    with multiprocessing.get_context("fork").Pool(2) as pool:
        sums += pool.starmap(join, [(first, 0), (first, 1)], chunksize=1)
        second = theseus_py.create_unique_id()
        other = pool.apply_async(join, (second, 1))
        sums += [join(second, 0), other.get()]
    return sums


if __name__ == "__main__":
    try:
        print(globals()[sys.argv[1]]())
    except theseus_py.TheseusError as error:
        print(f"{type(error).__name__}: {error}")
