"""What the ranks of test_control_plane.py do."""

from __future__ import annotations

import queue
import threading
import time

import numpy as np
from process.bodies import hear, join, main, say

from theseus_py import TheseusError, context


def publish_and_run(rank: int, ranks: int) -> None:
    """Publishes at once, then makes requests for ever; answers each `count` with the schedule of an AllReduce."""
    communicator = join(rank, ranks)
    try:
        context.new_attr(f"skew{rank}").wait()
        say("published", refusal="")
    except TheseusError as error:
        say("published", refusal=str(error))
    counts: queue.SimpleQueue[int] = queue.SimpleQueue()

    def listen() -> None:
        while True:
            counts.put(hear()["count"])

    threading.Thread(target=listen, daemon=True).start()
    while True:
        communicator.barrier()
        if not counts.empty():
            say("chosen", name=communicator.explain("AllReduce", counts.get()).chosen)
        time.sleep(0.005)


def sum_in_groups(rank: int, ranks: int, colors: list[int]) -> None:
    """Checked sums in the group of its color, until rank 0 is told to stop. Reports each change of their schedule."""
    world = join(rank, ranks)
    group = world.split(colors[rank])
    members = [other for other in range(ranks) if colors[other] == colors[rank]]
    told: list[object] = []
    if rank == 0:
        threading.Thread(target=lambda: told.append(hear()), daemon=True).start()
    base, stop, before = np.arange(1 << 18, dtype=np.int32), np.zeros(1, np.int32), ""
    while not stop[0]:
        data = base + rank
        group.all_reduce(data)
        assert np.array_equal(data, base * len(members) + sum(members))
        chosen = group.explain("all_reduce", base.size, np.int32).chosen
        if chosen != before:
            say("schedule", name=chosen)
        before, stop[0] = chosen, len(told)
        world.broadcast(stop, 0)
    group.destroy()
    world.destroy()


def explain_once_chosen(rank: int, ranks: int, name: str) -> None:
    """Makes requests until `name` is chosen for them, and reports why other candidates are unusable."""
    with join(rank, ranks) as communicator:
        while (found := communicator.explain("all_reduce", 1)).chosen != name:
            communicator.all_reduce(np.ones(1, np.float32))
        say("unusable", **{each.algorithm: each.reason for each in found.candidates if not each.usable})


if __name__ == "__main__":
    main(globals())
