"""What the ranks of test_control_plane.py do."""

from __future__ import annotations

import queue
import threading
import time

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


if __name__ == "__main__":
    main(globals())
