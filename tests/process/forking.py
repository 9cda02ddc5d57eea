"""The programs of test_fork.py: python forking.py NAME HOSTS. Each runs as two ranks, and fails by an assertion."""

from __future__ import annotations

import multiprocessing
import os
import sys
import time
from collections.abc import Callable

import numpy as np
import pytest

import theseus_py
from theseus_py import Communicator
from theseus_py.errors import InvalidUsage

FORK = multiprocessing.get_context("fork")
IDS = FORK.SimpleQueue()
COUNT = 1 << 18  # large enough for ranks to work on each other's shared buffers


def start(body: Callable[[], None]) -> Callable[[], None]:
    """Run `body` in a forked child. Returns a function that waits for its success."""
    child = FORK.Process(target=body)
    child.start()

    def finish() -> None:
        child.join()
        assert child.exitcode == 0, f"a child ended with {child.exitcode}"

    return finish


def join(rank: int) -> Communicator:
    os.environ["THESEUS_HOST"] = f"{os.environ['JOB']}-{rank % int(sys.argv[2])}"
    if rank == 0:
        IDS.put(unique_id := theseus_py.create_unique_id())
    return Communicator.init(unique_id if rank == 0 else IDS.get(), 2, rank)


def check_sums(communicator: Communicator, value: int, *more: np.ndarray) -> None:
    for data in (np.empty(3, np.int32), np.empty(COUNT, np.int32), theseus_py.empty(COUNT, "int32"), *more):
        data[:] = value + communicator.rank
        communicator.all_reduce(data, async_op=True).wait()
        assert (data == 2 * value + 1).all()


def snapshots(rank: int) -> None:
    """Neither a parent nor its child sees what the other writes to a shared buffer, or what a peer writes there."""
    with join(rank) as communicator:
        data, written = theseus_py.empty(COUNT, "int32"), FORK.Event()
        check_sums(communicator, 1, data)

        def child() -> None:
            written.wait()
            assert (data == 3).all()
            start(lambda: data.fill(-2))()
            assert (data == 3).all()
            data.fill(-1)

        finish = start(child)
        check_sums(communicator, 10, data)
        written.set()
        finish()
        assert (data == 21).all()


def generations(rank: int, left: int = 2, inherited: tuple[np.ndarray, ...] = ()) -> None:
    """Join, destroy, fork, and join in the child; twice in a row, and again in the grandchild."""
    buffers = (*inherited, theseus_py.empty(COUNT, "int32"))
    with join(rank) as communicator:
        check_sums(communicator, left, *buffers)
    for _ in range(left):
        start(lambda: generations(rank, left - 1, buffers))()
    assert all((data == 2 * left + 1).all() for data in buffers)


def beside_the_parent(rank: int) -> None:
    """A child cannot use its parent's communicator, before or after it has made one of its own."""
    with join(rank) as parents:
        check_sums(parents, 1)
        data = np.ones(COUNT, np.int32)
        if rank == 0:
            work = parents.all_reduce(data, async_op=True)  # holds the communicator's lock over the fork

        def check_refused() -> None:
            calls = [parents.barrier, parents.finalize, parents.revoke, lambda: parents.split(0)]
            calls += [lambda: parents.all_reduce(data), lambda: parents.all_reduce(data, async_op=True).wait()]
            for call in [*calls, work.wait] if rank == 0 else calls:
                with pytest.raises(InvalidUsage, match="from which this one was forked"):
                    call()

        def child() -> None:
            check_refused()
            with join(rank) as own:
                check_refused()
                parents.destroy()
                check_sums(own, 5)

        start(child)()
        if rank == 1:
            work = parents.all_reduce(data, async_op=True)
        work.wait()
        assert (data == 2).all()
        check_sums(parents, 7)


def with_agents(rank: int, left: int = 2) -> None:
    """Each generation reads the log of an agent."""
    with join(rank) as communicator:
        missing = np.ones(1, np.int32)
        while missing[0]:
            time.sleep(0.01)
            missing[0] = communicator.context_state()["log_id"] == 0
            communicator.all_reduce(missing)
        check_sums(communicator, left)
    if left:
        start(lambda: with_agents(rank, left - 1))()


if __name__ == "__main__":
    for wait in [start(lambda rank=rank: globals()[sys.argv[1]](rank)) for rank in range(2)]:
        wait()
