"""What the ranks of test_endings.py do; started like those of bodies.py."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np
from process.bodies import attempt, hear, join, main, meet, say

from theseus_py import Communicator, device, group

# Too much for a line of shared memory or an LL message, and little enough to be sent without waiting for the receiver.
ELEMENTS = 3000
# More than all buffers between two ranks hold.
MANY = 4 << 20


class Rank:
    """Calls that return when their result is there, on host memory and on GPUs."""

    def __init__(self, communicator: Communicator) -> None:
        self.communicator = communicator

    def call(self, name: str, value: float, *arguments: Any, elements: int = ELEMENTS, **options: Any) -> list[float]:
        """Run a call on a buffer that is filled with `value`; return the distinct values that it then holds."""
        host = np.full(elements, value, np.float32)
        if self.communicator.device is None:
            getattr(self.communicator, name)(host, *arguments, **options)
        else:
            array = device.from_numpy(host)
            getattr(self.communicator, name)(array, *arguments, async_op=True, **options).wait()
            host = array.numpy()
        return list(np.unique(host).tolist())


def end(communicator: Communicator, ending: str) -> None:
    """End this rank. After destroy, finalize and abort its process lives on until it is told to go."""
    globals()["kept"] = communicator  # or the last reference would destroy it
    if ending in ("destroy", "finalize", "abort"):
        getattr(communicator, ending)()
        say("ended")
        hear()
    elif ending == "sys.exit":
        sys.exit(0)
    elif ending == "sys.exit in with":
        with communicator:
            sys.exit(0)
    elif ending == "exception":
        raise RuntimeError("the end")
    elif ending == "_exit":
        os._exit(0)
    elif ending != "return":
        os.kill(os.getpid(), signal.Signals[ending])


def send_and_end(rank: int, ranks: int, leaver: int, ending: str) -> None:
    """The leaver broadcasts, and sends each rank two messages. The others come when it is gone."""
    communicator = join(rank, ranks)
    me = Rank(communicator)
    if rank == leaver:
        me.call("broadcast", 7, leaver)
        for peer in set(range(ranks)) - {leaver}:
            me.call("send", 10 + peer, peer, elements=5)
            me.call("send", 20 + peer, peer)
        return end(communicator, ending)
    hear()
    say(
        "received",
        values=me.call("broadcast", 0, leaver) + me.call("recv", 0, leaver, elements=5) + me.call("recv", 0, leaver),
    )
    # The ranks that remain still talk to each other, though one has failed by then.
    first, second = sorted(set(range(ranks)) - {leaver})
    if rank == first:
        me.call("send", 30, second)
        attempt(lambda: me.call("recv", 0, leaver))
    else:
        hear()
        say("received", values=me.call("recv", 0, first))
        attempt(lambda: me.call("all_reduce", 1))
    hear()
    return communicator.destroy()


def obey(rank: int, ranks: int) -> None:
    """Make the calls that the test names, and end as it says."""
    communicator = join(rank, ranks)
    me = Rank(communicator)
    while "ending" not in (order := hear()):
        say("calling")
        if order["call"] == "async_error":
            while communicator.async_error is None:
                time.sleep(0.01)
            say("outcome", error=type(communicator.async_error).__name__, message=str(communicator.async_error))
        elif order["call"] in ("split", "shrink", "barrier"):
            attempt(lambda: getattr(communicator, order["call"])(*order["arguments"]))
        else:
            attempt(lambda: me.call(order["call"], 1, *order["arguments"], elements=order["elements"]))
    end(communicator, order["ending"])


def exit_after_a_failure(rank: int, ranks: int, status: int) -> None:
    """Rank 2 aborts its pair with rank 1, which then exits. Rank 0 waits for rank 1 in the communicator of all."""
    everyone = join(rank, ranks)
    pair = everyone.split(int(rank > 0), rank)
    globals()["kept"] = everyone, pair
    if rank == 0:
        attempt(lambda: Rank(everyone).call("recv", 0, 1))
    elif rank == 1:
        attempt(lambda: Rank(pair).call("recv", 0, 1))
        sys.exit(status)
    else:
        hear()
        pair.abort()
    hear()


def give_up_a_send(rank: int, ranks: int) -> None:
    """Rank 0 passes a buffer by reference, is interrupted, and overwrites it; then rank 1 receives."""
    communicator = join(rank, ranks)
    data = np.ones(100_000, np.float32)
    if rank == 0:
        interrupt(lambda: communicator.send(data, 1))
        data[:] = -1
        say("overwritten")
        hear()
    else:
        hear()
        attempt(lambda: communicator.recv(data, 0))


def interrupt(call: Callable[[], Any]) -> None:
    """Press Ctrl-C during a call that cannot end, and report it."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()
        call()
    except KeyboardInterrupt:
        say("interrupted")


def in_group(communicator: Communicator) -> None:
    with group():
        communicator.recv(np.zeros(1), 1)


def behind_work(communicator: Communicator, then: Callable[[], Any]) -> None:
    communicator.barrier(async_op=True)
    then()


def interrupt_every_call(rank: int, ranks: int) -> None:
    """Rank 0 makes each kind of call that waits, on a communicator of its own; rank 1 makes none."""
    parent = join(rank, ranks)
    calls: list[Callable[[Communicator], Any]] = [
        lambda c: c.all_reduce(np.ones(1)),
        lambda c: c.send(np.ones(MANY, np.float32), 1),
        lambda c: c.all_to_all_v(np.ones(2), [1, 1], np.ones(2), [1, 1]),
        in_group,
        lambda c: behind_work(c, c.barrier),
        lambda c: behind_work(c, c.destroy),
        lambda c: c.split(0),
        lambda c: c.load_plan(b"any"),
    ]
    children = [parent.split(0) for _ in calls]
    if rank == 0:
        for call, child in zip(calls, children, strict=True):
            interrupt(lambda call=call, child=child: call(child))  # type: ignore[misc]
        interrupt(lambda: parent.shrink([]))
        interrupt(lambda: Communicator.init(meet(0), 2, 0))
        say("count", calls=len(calls) + 2)
    hear()


def signal_handlers(rank: int, ranks: int) -> None:
    """Handlers run while rank 0 waits: one that returns, one that uses the communicator, one that aborts it."""
    communicator = join(rank, ranks)
    if rank == 1:
        hear()
        communicator.barrier()
        hear()
        return

    def use(*_: object) -> None:
        attempt(communicator.barrier, "in handler")

    for handler in (use, lambda *_: communicator.abort()):
        signal.signal(signal.SIGALRM, handler)
        signal.setitimer(signal.ITIMER_REAL, 0.3)
        attempt(communicator.barrier)


if __name__ == "__main__":
    main(globals())
