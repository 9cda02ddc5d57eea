"""Our plugin around that of sockets.c, as a program: LIBRARY VERSION CASE...

Connections lead from device 0 to device 1 of one process. With SITE_GPUS, NCCL's buffers are on "GPUs": the processor
cannot access them, and only those two devices may register them.
"""

from __future__ import annotations

import ctypes as c
import mmap
import os
import random
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

from abi.net_cases import fails

from benchmarks.verbs import net_harness as net
from benchmarks.verbs.net_harness import End, Plugin, transfer, until

UP, SILENT, FAILING, DEAD_CARD, DEAF, LOSSY, NO_LOOPBACK = range(7)
MESSAGE = 128 << 10
MIXED = [0, 1, MESSAGE, 127, 0, MESSAGE - 1, 40_001, 4096]
ON_GPUS = "SITE_GPUS" in os.environ


@cache
def site(name: str) -> Any:
    """A variable of the site's plugin, as an array."""
    return (c.c_int64 * 4).in_dll(c.CDLL(os.environ["THESEUS_NET_PLUGIN_NEXT"]), f"site_{name}")


class GpuPlugin(Plugin):
    """Gives the plugin an inaccessible address in place of each buffer's."""

    def pair(self, source: int = 0, destination: int = 0) -> tuple[c.c_void_p, c.c_void_p]:
        ends = super().pair(source, destination)
        self.device_of = {ends[0].value: source, ends[1].value: destination}
        return ends

    def register(self, end: c.c_void_p, buffer: Any, kind: int = net.CUDA) -> c.c_void_p | None:
        reserve, device = c.CDLL(None).mmap, self.device_of[end.value]
        reserve.restype = c.c_void_p
        site("gpu")[device] = reserve(None, len(buffer), 0, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, None)
        site("gpu_alias")[device] = c.addressof(buffer)
        return super().register(end, type(buffer).from_address(site("gpu")[device]), kind)

    def on_gpu(self, end: c.c_void_p, address: int) -> int:
        return address + site("gpu")[self.device_of[end.value]] - site("gpu_alias")[self.device_of[end.value]]

    def isend(self, end: c.c_void_p, address: int, *rest: Any) -> c.c_void_p | None:
        return super().isend(end, self.on_gpu(end, address), *rest)

    def iflush(self, end: c.c_void_p, address: int, *rest: Any) -> c.c_void_p | None:
        return super().iflush(end, self.on_gpu(end, address), *rest)

    def irecv_group(self, end: c.c_void_p, buffers: Any, region: Any) -> c.c_void_p | None:
        return super().irecv_group(end, [(self.on_gpu(end, at), *rest) for at, *rest in buffers], region)


@contextmanager
def connection(plugin: Plugin) -> Iterator[list[End]]:
    ends = [End(plugin, end, step_bytes=MESSAGE) for end in plugin.pair(0, 1)]
    transfer(*ends, [100])
    yield ends
    ends[0].close("closeSend")
    ends[1].close("closeRecv")
    site("link")[:] = site("ns_per_byte")[:] = [0] * 4


def shares(sender: End, receiver: End) -> list[float]:
    """Moves some messages, and returns each device's part of their bytes."""
    before = list(site("bytes"))
    transfer(sender, receiver, [MESSAGE] * 16)
    return [(now - then) / (16 * MESSAGE) for now, then in zip(site("bytes"), before, strict=True)]


def until_direct(sender: End, receiver: End) -> None:
    until(lambda: shares(sender, receiver) == [1, 0, 0, 0] or None)


def every_kind_of_call(sender: End, receiver: End) -> None:
    """Odd sizes, a flush, and grouped receives whose messages come in any order."""
    plugin, chance = sender.plugin, random.Random(sender.done)
    source, destination = c.addressof(sender.buffer), c.addressof(receiver.buffer)
    transfer(sender, receiver, MIXED * 2)
    flushes = site("flushes")[0]
    if request := plugin.iflush(receiver.end, destination, 1, receiver.region):
        until(partial(plugin.test, request))
    assert site("flushes")[0] == flushes + 1
    c.memmove(source, net.content(0, MESSAGE), MESSAGE)

    def group(tags: list[int]) -> None:
        buffers = [(destination + MESSAGE * index, MESSAGE, tag) for index, tag in enumerate(tags)]
        receive = plugin.irecv_group(receiver.end, buffers, receiver.region)
        unsent, sends, sizes = chance.sample(tags, len(tags)), [], []

        def step() -> bool | None:
            for tag in unsent[:1]:
                if send := plugin.isend(sender.end, source + tag, 9001 * tag, sender.region, tag):
                    sends.append(send)
                    unsent.remove(tag)
            sends[:] = [send for send in sends if plugin.test(send) is None]
            sizes[:] = sizes or plugin.test_group(receive, len(tags)) or []
            return (sizes and not sends) or None

        until(step)
        for (address, _, tag), size in zip(buffers, sizes, strict=True):
            assert c.string_at(address, size) == c.string_at(source + tag, 9001 * tag)

    for count in (8, 3, 1):
        group(chance.sample(range(10), count))


def healthy(plugin: Plugin) -> None:
    """The site's plugin shows its own devices, and gets NCCL's own buffers."""
    assert (plugin.name, plugin.devices(), plugin.properties(3).maxComms) == ("Sockets", 4, 999)
    assert not {"regMrDmaBuf", "makeVDevice"} & set(plugin.functions)
    with connection(plugin) as (sender, receiver):
        transfer(sender, receiver, [MESSAGE])
        assert list(site("bytes")) == [100 + MESSAGE, 0, 0, 0]
        assert site("source")[0] == c.addressof(sender.buffer) + MESSAGE
        assert site("destination")[0] == c.addressof(receiver.buffer) + MESSAGE
    assert site("objects")[0] == site("cancelled")[0] == 0
    with connection(plugin) as (sender, receiver):
        every_kind_of_call(sender, receiver)
        request = plugin.irecv(receiver.end, c.addressof(receiver.buffer), 100, receiver.region)
        with fails(net.INVALID_USAGE, "isend of the site's plugin Sockets"):
            until(partial(sender.send, iter([101])))
        with fails(net.REMOTE_ERROR, "at the other end, isend"):
            until(partial(plugin.test, request))
    with fails(net.INVALID_USAGE, "another transport"):
        plugin.connect(bytes(net.HANDLE_BYTES))


def late_ends(plugin: Plugin) -> None:
    """Neither a receiver that is late or paused nor a late sender is taken for a dead device."""

    def wait(step: Any) -> None:
        end = time.monotonic() + float(os.environ["THESEUS_HEARTBEAT_TIMEOUT"]) / 2
        until(lambda: step() or time.monotonic() > end or None)

    with connection(plugin) as (sender, receiver):
        objects = site("objects")[0]
        send, receive = partial(sender.send, iter([100])), partial(receiver.receive, iter([100]))
        for step in (send, receive, send):
            wait(step)
        assert (until(receive), until(send), site("objects")[0]) == (100, 100, objects)


def slow(plugin: Plugin) -> None:
    """A slow device loses its share to all the others, and gets it back. The lanes then close without open requests."""
    with connection(plugin) as (sender, receiver):
        objects = site("objects")[0]
        site("ns_per_byte")[:] = [400, 40, 40, 40]
        until(lambda: ((found := shares(sender, receiver))[0] < 0.15 and min(found[1:]) > 0.2) or None)
        every_kind_of_call(sender, receiver)
        site("ns_per_byte")[0] = 0
        until_direct(sender, receiver)
        assert ON_GPUS or site("objects")[0] == objects
    assert site("objects")[0] == site("cancelled")[0] == 0


def closed_during_a_detour(plugin: Plugin) -> None:
    """No request of a healthy device is cancelled."""
    with connection(plugin) as (sender, receiver):
        site("ns_per_byte")[0] = 200
        until(lambda: shares(sender, receiver)[0] < 0.5 or None)
    assert site("cancelled")[0] == 0


def lanes_die(plugin: Plugin) -> None:
    """The slow device finishes what the others have begun."""
    with connection(plugin) as (sender, receiver):
        site("ns_per_byte")[0] = 200
        until(lambda: shares(sender, receiver)[0] < 0.5 or None)
        site("link")[1:] = [SILENT, FAILING, SILENT]
        until_direct(sender, receiver)


def lost_pieces(plugin: Plugin) -> None:
    """Pieces are resent although their sends have completed."""
    with connection(plugin) as (sender, receiver):
        site("link")[:] = [FAILING, UP, UP, UP]
        until(lambda: min(shares(sender, receiver)[1:]) > 0 or None)
        site("link")[1:3] = [LOSSY] * 2
        transfer(sender, receiver, MIXED * 4)


def no_loopback(plugin: Plugin) -> None:
    """A slow device that cannot send to itself has none of its requests cancelled."""
    with connection(plugin) as (sender, receiver):
        site("ns_per_byte")[0], site("link")[1] = 200, NO_LOOPBACK
        until(lambda: shares(sender, receiver)[2] > 0 or None)
        assert (shares(sender, receiver)[0], site("cancelled")[0]) == (1, 0)


def blocked_call(plugin: Plugin) -> None:
    """A frame for an end that is inside the site's plugin does not hold up the process's other connections."""
    with connection(plugin) as (sender, receiver), ThreadPoolExecutor() as pool:
        plugin.irecv(receiver.end, c.addressof(receiver.buffer), 100, receiver.region)
        site("blocks")[0] = 1
        try:
            pool.submit(plugin.register, receiver.end, sender.buffer)
            until(lambda: site("blocks")[0] == 2 or None)
            with fails(net.INVALID_USAGE, "isend"):
                until(partial(sender.send, iter([101])))
            plugin.pair(2, 3)
        finally:
            site("blocks")[0] = 0


def dead(plugin: Plugin) -> None:
    """Devices fail in mid-stream, in each way and down to one, and return."""

    def change_links(state: int, received: int) -> None:
        if received in (5, 20, 30):
            site("link")[received // 10] = state

    for state in (SILENT, FAILING, DEAF):
        with connection(plugin) as (sender, receiver):
            transfer(sender, receiver, MIXED * 6, partial(change_links, state))
            assert shares(sender, receiver)[1] >= 1
            every_kind_of_call(sender, receiver)
            site("link")[:] = [UP] * 4
            until(lambda: shares(sender, receiver)[0] > 0.05 or None)
            every_kind_of_call(sender, receiver)


def with_offers(sender: End, receiver: End) -> None:
    """Leaves one receive posted, of which the site's sender knows."""
    receive, send = partial(receiver.receive, iter([100] * 2)), partial(sender.send, iter([100]))
    until(lambda: (receive(), send())[1])


def lost_acknowledgement(plugin: Plugin) -> None:
    """The send ends although NCCL has no reason to call the receiver again."""
    with connection(plugin) as (sender, receiver):
        with_offers(sender, receiver)
        site("link")[0] = DEAF
        send = partial(sender.send, iter([100]))
        until(lambda: (send(), receiver.receive(iter([])))[1])
        until(send)
        transfer(sender, receiver, MIXED)


def both_fail(sender: End, receiver: End, words: str) -> None:
    with fails(net.REMOTE_ERROR, words):
        transfer(sender, receiver, [100] * 4)
    for step in (sender.send, receiver.receive):
        with fails(net.REMOTE_ERROR, "cannot be healed safely"):
            until(partial(step, iter([100])))


def lost_message(plugin: Plugin) -> None:
    with connection(plugin) as (sender, receiver):
        with_offers(sender, receiver)
        site("link")[0], site("completes_early")[0] = SILENT, 1
        until(partial(sender.send, iter([100])))
        site("completes_early")[0] = 0
        both_fail(sender, receiver, "may have reused its buffer")


def no_path(plugin: Plugin) -> None:
    with connection(plugin) as ends:
        site("link")[:] = [SILENT] * 4
        both_fail(*ends, "no other device reaches")


def dead_card(plugin: Plugin) -> None:
    with connection(plugin) as ends:
        site("link")[0] = DEAD_CARD
        both_fail(*ends, "cannot send to itself")


def shared_buffer(plugin: Plugin) -> None:
    with connection(plugin) as (_, other), connection(plugin) as (sender, receiver):
        for end in (other, receiver):
            Plugin.register(plugin, end.end, other.buffer)
        site("link")[0] = FAILING
        both_fail(sender, receiver, "NCCL_NET_SHARED_BUFFERS=0")


if __name__ == "__main__":
    own = (GpuPlugin if ON_GPUS else Plugin)(sys.argv[1], int(sys.argv[2]))
    for name in sys.argv[3:]:
        globals()[name](own)
    own.finalize()
