"""A rank of test_startup.py: joins in the way that its argument names, and prints the sum of VALUE or its error."""

from __future__ import annotations

import multiprocessing
import os
import resource
import sys

import theseus_py
from theseus_py import Communicator


def total(communicator: Communicator) -> int:
    with communicator:
        data = theseus_py.empty(1 << 20, "int32")
        data[:] = int(os.environ.get("VALUE", "1"))
        communicator.all_reduce(data)
        if "HOLD" in os.environ:
            print("joined", flush=True)
            sys.stdin.readline()
        return int(data[0]) if (data == data[0]).all() else -1


def join(unique_id: bytes, rank: int) -> int:
    return total(Communicator.init(unique_id, int(os.environ["WORLD_SIZE"]), rank))


def by_comm_id() -> int:
    return join(theseus_py.create_unique_id(), int(os.environ["RANK"]))


def by_launcher() -> int:
    return total(Communicator.from_env())


def as_another_user() -> int:
    unique_id = theseus_py.create_unique_id()
    theseus_py.empty(1)  # imports NumPy, which the other user may not be allowed to read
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
    """Its children join under an id made before the fork, and then two of them with this process."""
    os.environ["WORLD_SIZE"] = "3"
    theseus_py.empty(1)  # the ranks' shared buffers must not get the ids that this process would go on with
    first = theseus_py.create_unique_id()
    with multiprocessing.get_context("fork").Pool(3) as pool:
        sums = pool.starmap(join, [(first, rank) for rank in range(3)], chunksize=1)
        second = theseus_py.create_unique_id()
        others = pool.starmap_async(join, [(second, 1), (second, 2)], chunksize=1)
        return [*sums, join(second, 0), *others.get()]


if __name__ == "__main__":
    try:
        print(globals()[sys.argv[1]]())
    except theseus_py.TheseusError as error:
        print(f"{type(error).__name__}: {error}")
