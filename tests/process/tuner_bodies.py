"""What the ranks of test_tuner.py and test_anytime.py do: repeat collectives, and check every element."""

from __future__ import annotations

import dataclasses
import os
import select
import sys
import time
from typing import Any

import numpy as np
from process.bodies import hear, join, main, say

from theseus_py import Communicator, _core, anytime, counters, device, group


def one_iteration(world: Communicator, how: str, count: int, number: int) -> None:
    values = np.arange(count, dtype=np.int32) + number
    expected = values * world.ranks + world.ranks * (world.ranks - 1) // 2
    data = values + world.rank
    if how == "gpu":
        on_gpu = device.from_numpy(data)
        world.all_reduce(on_gpu)
        data = on_gpu.numpy()
    elif how == "mixed":
        if world.rank == number % 7:
            time.sleep(0.001)
        root = number % world.ranks
        gathered, sent = np.zeros(count * world.ranks, np.int32), values + world.rank
        with group():
            world.all_gather(data.copy(), gathered)
            world.broadcast(sent, root)
        world.all_reduce(data, async_op=True).wait()
        assert np.array_equal(gathered, np.concatenate([values + rank for rank in range(world.ranks)]))
        assert np.array_equal(sent, values + root)
    else:
        world.all_reduce(data)
    assert np.array_equal(data, expected)


def explain(world: Communicator, count: int) -> dict[str, Any]:
    return dataclasses.asdict(world.explain("AllReduce", count, "int32"))


def settle(world: Communicator, count: int, how: str = "plain", position: int = 0) -> dict[str, Any]:
    """Runs until the log is installed up to `position`, each collective has settled, and AllReduce has no trial left.

    Each change of the machine's load begins new races, so the three need not ever be settled at the same time.
    """

    def is_racing(collective: str) -> bool:
        return world.explain(collective, count, "int32").settled is False

    others = ["AllGather", "Broadcast"]
    for number in range(10**6):
        installed = world.context_state()["installed"]
        one_iteration(world, how, count, number)
        if installed >= position:
            others = list(filter(is_racing, others))
            if not others and not is_racing("AllReduce"):
                break
    return explain(world, count)


def stay_settled(world: Communicator, count: int, requests: int) -> dict[str, Any]:
    """Runs until that many requests in a row have begun no race, and more after each, as the watch is patient."""
    races = in_a_row = 0
    while in_a_row < requests * (1 + races):
        one_iteration(world, "plain", count, 0)
        if explain(world, count)["settled"]:
            in_a_row += 1
        elif in_a_row > 0:
            races, in_a_row = races + 1, 0
    return explain(world, count)


def race_with_late_rank(world: Communicator, count: int) -> dict[str, Any]:
    """Rank 0 is late for each request, until that has begun a race and the race has ended."""
    for settled in (True, False):
        while explain(world, count)["settled"] == settled:
            if world.rank == 0:
                time.sleep(0.03)
            one_iteration(world, "plain", count, 0)
    return explain(world, count)


def first_round(world: Communicator, count: int, how: str) -> dict[str, Any]:
    while sum(bool(each["measured"]) for each in explain(world, count)["candidates"]) < 2:
        one_iteration(world, how, count, 0)
    return explain(world, count)


def run_until_told(world: Communicator, count: int, after: str, attach: dict[str, Any] | None = None) -> dict[str, Any]:
    while explain(world, count)["chosen"] != after:
        one_iteration(world, "plain", count, 0)
    say("begun")
    attached = anytime.attach(**attach) if attach is not None and world.rank == 0 else None
    told = np.zeros(1, np.int32)
    while not told[0]:
        one_iteration(world, "plain", count, 0)
        if world.rank == 0:
            told[0] = attached.poll() is not None if attached else bool(select.select([sys.stdin], [], [], 0)[0])
        world.broadcast(told)
    return {**explain(world, count), "status": attached and attached.returncode}


def gpu_traffic(world: Communicator, count: int, schedule: str) -> dict[str, Any]:
    """Runs until a schedule is in use. Returns what one more request sends to other hosts, and the candidates."""

    def sent() -> int:
        world.barrier()  # all messages of this rank have arrived
        return sum(flow["bytes"] for flow in counters()["flows"])

    while explain(world, count)["chosen"] != schedule:
        one_iteration(world, "gpu", count, 0)
    before = sent()
    one_iteration(world, "gpu", count, 1)
    return {"sent": sent() - before, **explain(world, count)}


def serve(rank: int, ranks: int) -> None:
    functions = (settle, stay_settled, race_with_late_rank, first_round, run_until_told, gpu_traffic)
    commands = {each.__name__: each for each in functions}
    with join(rank, ranks) as world:
        if "THESEUS_NICS" in os.environ:
            say("nics", nics=[nic["id"] for nic in _core.FlowPage(_core.flow_page_fd()).head()["nics"]])
        while (command := hear())["do"] != "end":
            say("done", **commands[command.pop("do")](world, **command))


if __name__ == "__main__":
    main(globals())
