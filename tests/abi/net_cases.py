"""What a net plugin must do, as a program, since a process chooses its NICs once: LIBRARY VERSION CASE...

With VERBS_LIBRARY it runs on that emulated libibverbs.
"""

from __future__ import annotations

import ctypes as c
import mmap
import os
import random
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

from process.resets import reset_connections

from benchmarks.rigs.verbs import CUT, DEAF, DOWN, HELD, SILENT, SLOW, UP, Traffic, traffic_of
from benchmarks.verbs import net_harness as net
from benchmarks.verbs.net_harness import End, Plugin, PluginError, transfer, until

LIBRARY = sys.argv[1]
VERBS = c.CDLL(os.environ["VERBS_LIBRARY"], c.RTLD_GLOBAL) if "VERBS_LIBRARY" in os.environ else None
REMOTE_WRITE, REMOTE_READ, RELAXED_ORDERING = 2, 4, 1 << 20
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
def connection(
    plugin: Plugin, steps: int = net.STEPS, step_bytes: int = net.STEP_BYTES, devices: tuple[int, int] = (0, 0)
) -> Iterator[list[End]]:
    """Gives the sender and the receiver."""
    ends = [End(plugin, end, steps, step_bytes) for end in plugin.pair(*devices)]
    yield ends
    ends[0].close("closeSend")
    ends[1].close("closeRecv")


def traffic(device: int) -> Traffic:
    """So far."""
    assert VERBS is not None
    return traffic_of(VERBS, 0, device)


def set_link(device: int, state: int) -> None:
    """Of an emulated NIC."""
    assert VERBS is not None
    VERBS.emulated_verbs_set_link(b"rxe0_%d" % device, state)


def shares(sender: End, receiver: End) -> list[float]:
    """Moves some messages, and returns each NIC's part of their bytes."""
    before = [traffic(device).bytes for device in range(4)]
    transfer(sender, receiver, [2 * PIECE] * 8)
    return [(traffic(device).bytes - before[device]) / (16 * PIECE) for device in range(4)]


def properties(plugin: Plugin) -> None:
    """A device for each NIC, with every member set."""
    assert (plugin.name, plugin.devices()) == ("Theseus", 4)
    names = [b"rxe0_%d" % device for device in range(4)] if VERBS else [b"lo", b"lo#1", b"lo#2", b"lo#3"]
    for device, name in enumerate(names):
        found = plugin.properties(device)
        expected = {"name": name, "pciPath": None, "guid": device, "speed": 10_000, "maxComms": 65536}
        expected |= {"ndevs": 1, "devs": device, "maxP2pBytes": 1 << 30, "maxCollBytes": 1 << 30}
        expected |= {"maxMultiRequestSize": 1, "railId": -1, "planeId": -1, "ptrSupport": net.HOST, "maxRecvs": 8}
        if VERBS:
            expected |= {"ptrSupport": net.HOST | net.DMABUF, "port": 1, "maxComms": 1 << 17}
            expected["guid"] = int.from_bytes(bytes.fromhex(f"027700fffe0000{device:02x}"), sys.byteorder)
        for member, _ in found._fields_:
            value = getattr(found, member)
            assert (sum(value) if member == "devs" else value) == expected.get(member, 0), member


def direct(plugin: Plugin) -> None:
    """A message is one write, by the connection's own NIC, from NCCL's buffer into NCCL's buffer."""
    for device, size in ((1, net.STEP_BYTES), (3, 8)):
        with connection(plugin, devices=(device, device)) as (sender, receiver):
            before = [traffic(each).writes for each in range(4)]
            transfer(sender, receiver, [size] * 3)
            assert [traffic(each).writes - before[each] for each in range(4)] == [
                3 * (each == device) for each in range(4)
            ]
            last = traffic(device)
            assert [last.source, last.destination] == [
                c.addressof(end.buffer) + 2 * net.STEP_BYTES for end in (sender, receiver)
            ]


def queue_pairs(plugin: Plugin) -> None:
    """Messages take NCCL_IB_QPS_PER_CONNECTION queue pairs in turn."""
    with connection(plugin) as (sender, receiver):

        def pairs_used() -> set[int]:
            return {transfer(sender, receiver, [100]) or traffic(0).pair for _ in range(6)}

        until(lambda: len(pairs_used()) == 3 or None, 20)
        transfer(sender, receiver, [100, 3 * PIECE, 0] * 20)


def grouped(plugin: Plugin) -> None:
    """Tags choose among the buffers of a receive. So many go round the table of offers, and across its end."""
    chance = random.Random(2)
    with connection(plugin) as (sender, receiver):
        source, destination = c.addressof(sender.buffer), c.addressof(receiver.buffer)
        c.memmove(source, net.content(0, 1000), 1000)
        for count in [8, 3, *[7] * 40]:
            tags = chance.sample(range(100 if VERBS else 10), count)
            buffers = [(destination + 100 * index, 100, tag) for index, tag in enumerate(tags)]
            receive = plugin.irecv_group(receiver.end, buffers, receiver.region)
            assert VERBS is None or plugin.isend(sender.end, source, 1, sender.region, tag=100) is None
            sends = []
            for tag in chance.sample(tags, count):
                assert plugin.test_group(receive, count) is None
                sends.append(until(partial(plugin.isend, sender.end, source + tag, tag, sender.region, tag)))
            assert until(partial(plugin.test_group, receive, count)) == tags
            assert sorted(until(partial(plugin.test, send)) for send in sends) == sorted(tags)
            for address, _, tag in buffers:
                assert c.string_at(address, tag) == c.string_at(source + tag, tag)


def tags(plugin: Plugin) -> None:
    """Over TCP, messages that nobody receives yet do not hold up those of another tag."""
    with connection(plugin) as (sender, receiver):
        for _ in range(32):
            assert plugin.isend(sender.end, c.addressof(sender.buffer), len(sender.buffer), sender.region, net.TAG + 1)
        transfer(sender, receiver, [100, 3 * PIECE])
        with fails(net.INVALID_USAGE, "NCCL_NET_SHARED_COMMS=0"):
            plugin.isend(sender.end, c.addressof(sender.buffer), 1, sender.region, net.TAG + (1 << 16))


def gpu_memory(plugin: Plugin) -> None:
    """A dma-buf is written directly, and flushed by each NIC that has written, even one that has died since.

    On a detour its own NIC copies into it.
    """
    descriptor = c.CDLL(None).memfd_create(b"gpu", 0)  # conda-forge's Pythons lack os.memfd_create
    os.ftruncate(descriptor, 4096)
    memory = (c.c_char * 4096).from_buffer(mmap.mmap(descriptor, 4096))
    with connection(plugin, devices=(2, 2)) as (sender, receiver):
        region, address = plugin.register_dmabuf(receiver.end, memory, descriptor), c.addressof(memory)

        def reads_and_copies(link: int, size: int = 300) -> list[tuple[int, int]]:
            """By NIC, for one message. `link` is set between its arrival and its flush."""
            before = [traffic(device) for device in range(4)]
            receive, to_send, number = plugin.irecv(receiver.end, address, 4096, region), iter([size]), sender.done
            until(lambda: sender.send(to_send))
            assert until(partial(plugin.test, receive)) == size
            assert memory[:size] == net.content(number, size)
            set_link(2, link)
            until(partial(plugin.test, plugin.iflush(receiver.end, address, size, region)))
            return [(traffic(at).reads - old.reads, traffic(at).copied - old.copied) for at, old in enumerate(before)]

        idle = (0, 0)
        assert reads_and_copies(UP) == reads_and_copies(SILENT) == [idle, idle, (1, 0), idle]
        set_link(2, CUT)
        until(lambda: reads_and_copies(CUT) == [idle, idle, (1, 300), idle] or None)
        set_link(2, UP)
        plugin.call("deregMr", receiver.end, region)


def access(plugin: Plugin) -> None:
    """Peers may write only into receive buffers, and only into those of their own communicator."""

    def registered(end: End) -> tuple[int, int | None]:
        assert VERBS is not None
        return VERBS.emulated_verbs_access(b"rxe0_0", end.buffer, c.byref(domain := c.c_void_p())), domain.value

    other = Plugin(LIBRARY, plugin.version)
    with connection(plugin) as ours, connection(plugin) as more, connection(other) as theirs:
        flags, domains = zip(*map(registered, [*ours, *more, *theirs]), strict=True)
        seen = [each & (REMOTE_WRITE | REMOTE_READ | RELAXED_ORDERING) for each in flags]
        assert seen == [RELAXED_ORDERING, RELAXED_ORDERING | REMOTE_WRITE] * 3
        assert (len(set(domains)), domains[:2]) == (4, domains[2:4])
    assert registered(ours[1])[0] == -1
    other.finalize()


def late_writes(plugin: Plugin) -> None:
    """No write reaches a buffer that is in other use: neither one that was held up, nor the repeat of one that came."""
    for device, state in ((1, HELD), (0, DEAF)):
        with connection(plugin, devices=(0, 1)) as (sender, receiver):
            transfer(sender, receiver, [100] * 8)
            to_send = iter([PIECE] * 8)
            receiver.receive(iter([PIECE] * 8))
            VERBS.emulated_verbs_deliver()  # the offers
            set_link(device, state)
            until(lambda: (sender.send(to_send), receiver.receive(iter([])), receiver.done == 16 or None)[2])  # noqa: B023
            c.memset(receiver.buffer, 0, len(receiver.buffer))
            until(lambda: (sender.send(to_send), sender.done == 16 or None)[1])  # noqa: B023
            set_link(device, UP)
            VERBS.emulated_verbs_deliver()
            assert not receiver.buffer.raw.strip(b"\0")
            transfer(sender, receiver, [PIECE] * 16)


def crossed_rails(plugin: Plugin) -> None:
    """A connection between two rails outlives the loss of a whole one, when only the other is left."""
    with connection(plugin, devices=(0, 1)) as (sender, receiver):
        transfer(sender, receiver, [PIECE])
        for device in (0, 2, 3):
            set_link(device, DOWN)
        until(lambda: shares(sender, receiver) == [0, 1, 0, 0] or None)


def slow_rail(plugin: Plugin) -> None:
    """A slow NIC loses its share to all the others, and gets it back. They are idle, so padding measures them."""
    with connection(plugin) as (sender, receiver):
        set_link(0, SLOW)
        until(lambda: ((found := shares(sender, receiver))[0] < 0.15 and min(found[1:]) > 0.2) or None)
        assert traffic(0).padding == 0 < sum(traffic(device).padding for device in range(4))
        set_link(0, UP)
        until(lambda: shares(sender, receiver) == [1, 0, 0, 0] or None)


def no_path(plugin: Plugin) -> None:
    """Both ends get an error, and the sender's names every path."""
    with connection(plugin) as (sender, receiver):
        transfer(sender, receiver, [100])
        receiver.receive(iter([100]))
        VERBS.emulated_verbs_deliver()
        for device in range(4):
            set_link(device, SILENT)
        to_send = iter([100])
        with fails(net.REMOTE_ERROR, "the path from rxe0_3 to rxe0_3"):
            until(lambda: sender.send(to_send))
        with fails(net.REMOTE_ERROR, "the sender has closed it"):
            until(lambda: receiver.receive(iter([])))


def no_path_and_no_offer(plugin: Plugin) -> None:
    """A sender gives up also if its receiver is cut off before it has posted anything."""
    with connection(plugin) as (sender, receiver):
        transfer(sender, receiver, [100])
        for device in range(4):
            set_link(device, DOWN)
        to_send = iter([100])
        with fails(net.REMOTE_ERROR, "nothing has arrived"):
            until(lambda: sender.send(to_send))


def deregistered(plugin: Plugin) -> None:
    """A receive ends with its region, although a second region of the buffer keeps the key valid."""
    with connection(plugin) as (sender, receiver):
        transfer(sender, receiver, [0])
        region = plugin.register(receiver.end, receiver.buffer)
        request = plugin.irecv(receiver.end, c.addressof(receiver.buffer), 100, region)
        plugin.call("deregMr", receiver.end, region)
        with fails(net.INVALID_USAGE, "deregistered"):
            plugin.test(request)


def sizes(plugin: Plugin) -> None:
    """Empty messages, the borders of pieces, and 32 requests at once."""
    with connection(plugin, 32, 5 * PIECE) as (sender, receiver):
        edges = [0, 0, 1, 7, PIECE - 1, PIECE, PIECE + 1, 0, 4 * PIECE, 5 * PIECE]
        transfer(sender, receiver, edges + random.Random(1).choices([*edges, *range(100, 120)], k=70))
        assert plugin.iflush(receiver.end, c.addressof(receiver.buffer), 1, receiver.region) is None


def late_receiver(plugin: Plugin) -> None:
    """Over TCP, what was sent arrives although the sender has closed before the first call of accept."""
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
    with fails(net.INVALID_ARGUMENT, "no device 4"):
        plugin.properties(4)
    with fails(net.INVALID_USAGE, "NCCL_NET_PLUGIN"):
        plugin.connect(bytes(net.HANDLE_BYTES))
    listener, handle = plugin.listen()
    plugin.call("closeListen", listener)
    with fails(net.REMOTE_ERROR, "no longer listens"):
        until(lambda: plugin.connect(handle))
    with connection(plugin) as (sender, receiver):
        if VERBS is None:
            with fails(net.INVALID_ARGUMENT, "host memory"):
                plugin.register(sender.end, sender.buffer, net.CUDA)
        with fails(net.INVALID_ARGUMENT, "2 GiB"):
            plugin.isend(sender.end, 0, -1)
        with fails(net.INVALID_ARGUMENT, "more than maxRecvs"):
            plugin.irecv_group(receiver.end, [(0, 0, 0)] * (plugin.properties().maxRecvs + 1), None)
        to_send = iter([101])
        request = plugin.irecv(receiver.end, c.addressof(receiver.buffer), 100)
        with fails(net.INVALID_USAGE, "101 bytes does not fit"):
            until(lambda: (sender.send(to_send), plugin.test(request))[1])
        assert not any(receiver.buffer.raw[:200])
        with fails(net.REMOTE_ERROR, "has failed"):
            until(lambda: (plugin.test(request) if VERBS else sender.send(iter([PIECE]))) and None)


def abort(plugin: Plugin) -> None:
    """NCCL closes connections with requests in flight when a communicator is aborted."""
    with connection(plugin) as (sender, receiver):
        transfer(sender, receiver, [1])
        receiver.receive(iter([net.STEP_BYTES] * 2))
        until(lambda: sender.send(iter([net.STEP_BYTES] * net.STEPS)) or sender.requests or None)


def dead_rails(plugin: Plugin) -> None:
    """Rails fail in mid-stream, down to one, and return."""
    events = {4: (0, SILENT), 16: (2, DOWN), 28: (1, SILENT), 40: (1, UP), 44: (2, UP), 48: (0, UP)}

    def change_link(received: int) -> None:
        if received in events:
            set_link(*events[received])

    with connection(plugin) as (sender, receiver):
        transfer(sender, receiver, [3 * PIECE] * 60, change_link)
        until(lambda: shares(sender, receiver) == [1, 0, 0, 0] or None)


def resets(plugin: Plugin) -> None:
    """Every TCP connection is reset again and again, during set-up and in mid-stream, and queue pairs fail too."""
    listener, handle = plugin.listen()
    early = plugin.connect(handle)
    until(lambda: reset_connections(accepted=False) or None)
    sender = End(plugin, early or until(lambda: plugin.connect(handle)))
    reset_connections(accepted=False)
    receiver = End(plugin, until(lambda: plugin.accept(listener)))
    plugin.call("closeListen", listener)

    def disturb(received: int) -> None:
        if received % 4 == 0:
            until(lambda: reset_connections(accepted=False) or None)
        if VERBS is not None and received % 6 == 0:
            set_link(received // 12 % 4, UP if received % 12 else DOWN)

    if VERBS is None:  # with a message that TCP has acknowledged, and that the receiver has not read
        to_send, to_receive = iter([1000]), iter([1000])
        until(lambda: sender.send(to_send))
        time.sleep(0.2)  # for the sender to drop its copy
        until(lambda: reset_connections(accepted=False) or None)
        until(lambda: receiver.receive(to_receive))
    transfer(sender, receiver, [3 * PIECE] * 60, disturb)
    reset_connections(accepted=False)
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
                or VERBS.emulated_verbs_classes(b"rxe0_0") >> selector & 1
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
