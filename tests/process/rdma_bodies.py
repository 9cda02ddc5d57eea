"""Ranks of test_rdma.py."""

from __future__ import annotations

import ctypes
import signal
import time

import numpy as np
from process.bodies import hear, join, main, say
from process.resets import reset_connections

import theseus_py
from theseus_py import device, group

COUNT = 300_001


def exchange(world, allocate):
    """Collectives and transfers whose buffers are overwritten as soon as each call returns."""
    values = np.arange(COUNT, dtype=np.int32)
    data, both = allocate(COUNT, "int32"), allocate(2 * COUNT, "int32")
    for number in range(3):
        data[:] = values + world.rank + number
        world.all_reduce(data)
        assert (data == 2 * (values + number) + 1).all()
        data[:] = values * (world.rank + number)
        world.all_gather(data, both)
        data[:] = -1
        assert (both == np.concatenate([values * number, values * (1 + number)])).all()
        with group():
            world.send(both[:COUNT], 1 - world.rank)
            world.recv(data, 1 - world.rank)
        both[:] = -1
        assert (data == values * number).all()


def on_host(rank, ranks):
    with join(rank, ranks) as world:
        time.sleep(0.3 * rank)  # the first rank sends before this one has posted anything
        exchange(world, np.empty)
        for _ in range(2):  # the second buffers get the addresses of the first
            exchange(world, theseus_py.empty)
        with world.split(0, -rank) as child:
            exchange(child, theseus_py.empty)
    say("done")


def with_resets(rank, ranks):
    with join(rank, ranks) as world:
        for number in range(4):
            exchange(world, theseus_py.empty if number % 2 else np.empty)
            if number % 2 == rank:
                reset_connections()
        with world.split(0, -rank) as child:
            reset_connections()
            exchange(child, np.empty)
    say("done")


def send_and_die(rank, ranks, tally):
    """Rank 1 is killed once its sends stall. Rank 0 then receives as many as have returned."""
    world, values = join(rank, ranks), np.arange(10_000, dtype=np.int32)
    while rank == 1:
        world.send(values, 0)
        with open(tally, "a") as file:
            file.write(".")
        signal.setitimer(signal.ITIMER_REAL, 0.5)
    for _ in range(hear()["count"]):
        world.recv(data := np.empty_like(values), 1)
        assert (data == values).all()
    say("done")


def on_gpus(rank, ranks):
    values = np.arange(COUNT, dtype=np.int32)
    with join(rank, ranks) as world:
        for number in range(3):
            data = device.from_numpy(values + rank + number)
            world.all_reduce(data)
            assert (data.numpy() == 2 * (values + number) + 1).all()
    say("done")


def with_a_dying_nic(rank, ranks, state):
    """The calls are queued ahead. `state`: a LinkState of the emulated libibverbs."""
    with join(rank, ranks) as world:
        data, stream = device.from_numpy(np.arange(1 << 16, dtype=np.int32)), device.Stream()
        world.all_reduce(data, stream=stream)
        stream.synchronize()
        ctypes.CDLL("libibverbs.so.1").emulated_verbs_set_link(b"rxe0_0", state)
        for _ in range(3):
            world.all_reduce(data, stream=stream)
        assert (data.numpy(stream) == 16 * np.arange(1 << 16)).all()
    say("done")


if __name__ == "__main__":
    main(globals())
