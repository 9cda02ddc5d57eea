"""What a net plugin must do, as a program, since a process chooses its NICs once: LIBRARY VERSION CASE...

With VERBS_LIBRARY it runs on that emulated libibverbs.
"""

from __future__ import annotations

import ctypes as c
import os
import random
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from process.resets import reset_connections

from benchmarks.verbs import net_harness as net
from benchmarks.verbs.net_harness import End, Plugin, PluginError, transfer, until

LIBRARY = sys.argv[1]
VERBS = c.CDLL(os.environ["VERBS_LIBRARY"], c.RTLD_GLOBAL) if "VERBS_LIBRARY" in os.environ else None
UP, SILENT, DOWN = range(3)
PIECE = 64 << 10


@contextmanager
def fails(code: int, text: str) -> Iterator[None]:
    """Expects this error, and a warning with this text."""
    try:
        yield
    except PluginError as error:
        found = error
    else:
        raise AssertionError(f"no error about '{text}'")
    assert found.code == code, found
    assert text in str(found), found


@contextmanager
def connection(plugin: Plugin, steps: int = net.STEPS, step_bytes: int = net.STEP_BYTES) -> Iterator[list[End]]:
    """Gives the sender and the receiver."""
    ends = [End(plugin, end, steps, step_bytes) for end in plugin.pair()]
    yield ends
    ends[0].close("closeSend")
    ends[1].close("closeRecv")


def properties(plugin: Plugin) -> None:
    """One device for host memory, with every member set."""
    assert (plugin.name, plugin.devices()) == ("Theseus", 1)
    found = plugin.properties()
    assert found.name == (b"rxe0_0+rxe0_1+rxe0_2+rxe0_3" if VERBS else b"+".join([b"lo"] * 4)), found.name
    expected = {"pciPath": None, "ptrSupport": net.HOST, "speed": 40_000, "maxComms": 65536, "maxRecvs": 1, "ndevs": 1}
    expected |= {"maxP2pBytes": 1 << 30, "maxCollBytes": 1 << 30, "maxMultiRequestSize": 1, "railId": -1, "planeId": -1}
    for name, _ in found._fields_[1:]:
        value = getattr(found, name)
        assert (sum(value) if name == "devs" else value) == expected.get(name, 0), name


def sizes(plugin: Plugin) -> None:
    """Empty messages, the borders of pieces, and 32 requests at once."""
    with connection(plugin, 32, 5 * PIECE) as (sender, receiver):
        edges = [0, 0, 1, 7, PIECE - 1, PIECE, PIECE + 1, 0, 4 * PIECE, 5 * PIECE]
        transfer(sender, receiver, edges + random.Random(1).choices([*edges, *range(100, 120)], k=70))
        flushed = c.c_void_p(1)
        plugin.call("iflush", receiver.end, 1, None, None, None, c.byref(flushed))
        assert flushed.value is None


def late_receiver(plugin: Plugin) -> None:
    """What was sent arrives although the sender has closed before the first call of accept."""
    listener, handle = plugin.listen()
    senders = [End(plugin, until(lambda: plugin.connect(handle))) for _ in range(2)]
    receivers = [End(plugin, until(lambda: plugin.accept(listener))) for _ in senders]
    plugin.call("closeListen", listener)
    for size, sender in enumerate(senders, 1000):
        to_send = iter([size] * 6)
        until(lambda: (sender.send(to_send), sender.done == 6 or None)[1])  # noqa: B023
        sender.close("closeSend")
    for size, receiver in enumerate(receivers, 1000):
        to_receive = iter([size] * 7)
        with fails(net.REMOTE_ERROR, "the sender has closed it"):
            until(lambda: receiver.receive(to_receive) and None)  # noqa: B023
        assert receiver.done == 6
        receiver.close("closeRecv")


def threads(plugin: Plugin) -> None:
    """Communicators have their own threads."""

    def run(seed: int) -> None:
        with connection(plugin) as (sender, receiver):
            transfer(sender, receiver, random.Random(seed).choices(range(3 * PIECE), k=12))

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(run, range(3)))


def misuse(plugin: Plugin) -> None:
    """Each mistake is an error that names it."""
    with fails(net.INVALID_ARGUMENT, "no device 1"):
        plugin.properties(1)
    with fails(net.INVALID_USAGE, "NCCL_NET_PLUGIN"):
        plugin.connect(bytes(net.HANDLE_BYTES))
    listener, handle = plugin.listen()
    plugin.call("closeListen", listener)
    with fails(net.REMOTE_ERROR, "no longer listens"):
        until(lambda: plugin.connect(handle))
    with connection(plugin) as (sender, receiver):
        with fails(net.INVALID_ARGUMENT, "host memory"):
            plugin.register(sender.end, sender.buffer, net.CUDA)
        with fails(net.INVALID_ARGUMENT, "2 GiB"):
            plugin.isend(sender.end, 0, -1)
        with fails(net.INVALID_ARGUMENT, "one buffer"):
            plugin.irecv(receiver.end, 0, 0, count=2)
        to_send = iter([101])
        request = plugin.irecv(receiver.end, c.addressof(receiver.buffer), 100)
        with fails(net.INVALID_USAGE, "101 bytes does not fit"):
            until(lambda: (sender.send(to_send), plugin.test(request))[1])
        assert not any(receiver.buffer.raw[:200])
        with fails(net.REMOTE_ERROR, "has failed"):
            until(lambda: sender.send(iter([PIECE])) and None)


def abort(plugin: Plugin) -> None:
    """NCCL closes connections with requests in flight when a communicator is aborted."""
    with connection(plugin) as (sender, receiver):
        sender.send(iter([net.STEP_BYTES] * net.STEPS))
        receiver.receive(iter([net.STEP_BYTES]))


def dead_rails(plugin: Plugin) -> None:
    """Rails fail in mid-stream, down to one, and return."""
    assert VERBS is not None
    events = {4: (1, SILENT), 16: (2, DOWN), 28: (0, SILENT), 40: (1, UP), 44: (2, UP), 48: (0, UP)}

    def change_link(received: int) -> None:
        if received in events:
            VERBS.emulated_verbs_set_link(b"rxe0_%d" % events[received][0], events[received][1])

    with connection(plugin) as (sender, receiver):
        transfer(sender, receiver, [3 * PIECE] * 60, change_link)


def resets(plugin: Plugin) -> None:
    """Every TCP connection is reset again and again, during set-up and in mid-stream, and queue pairs fail too."""
    listener, handle = plugin.listen()
    early = plugin.connect(handle)
    until(lambda: reset_connections() or None)
    sender = End(plugin, early or until(lambda: plugin.connect(handle)))
    reset_connections()
    receiver = End(plugin, until(lambda: plugin.accept(listener)))
    plugin.call("closeListen", listener)

    def disturb(received: int) -> None:
        if received % 4 == 0:
            until(lambda: reset_connections() or None)
        if VERBS is not None and received % 6 == 0:
            VERBS.emulated_verbs_set_link(b"rxe0_%d" % (received // 12 % 4), UP if received % 12 else DOWN)

    transfer(sender, receiver, [3 * PIECE] * 60, disturb)
    reset_connections()
    sender.close("closeSend")
    with fails(net.REMOTE_ERROR, "the sender has closed it"):
        until(lambda: receiver.receive(iter([PIECE])) and None)
    receiver.close("closeRecv")


def marks(plugin: Plugin) -> None:
    """Packets have the communicator's traffic class."""
    assert VERBS is not None

    def wait_for_selector(selector: int) -> None:
        until(
            lambda: (
                transfer(sender, receiver, [PIECE] * 4)
                or all(VERBS.emulated_verbs_classes(b"rxe0_%d" % rail) >> selector & 1 for rail in range(4))
                or None
            )
        )

    marked = Plugin(LIBRARY, plugin.version, traffic_class=24 << 2)
    with connection(marked) as (sender, receiver):
        wait_for_selector(0 if plugin.version == 8 else 3)
    marked.finalize()


if __name__ == "__main__":
    own = Plugin(LIBRARY, int(sys.argv[2]))
    for name in sys.argv[3:]:
        case: Callable[[Plugin], None] = globals()[name]
        case(own)
    own.finalize()
