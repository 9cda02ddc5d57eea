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

UP, SILENT, FAILING, LOSSY, NO_LOOPBACK = range(5)
FORCE_DETOURS = 3  # its place among the virtual functions of nccl::NetPlugin
MESSAGE = 128 << 10
MIXED = [0, 1, MESSAGE, 127, 0, MESSAGE - 1, 40_001, 4096]
ON_GPUS = "SITE_GPUS" in os.environ


@cache
def site(name: str) -> Any:
    """A variable of the site's plugin, as an array."""
    return (c.c_int64 * 4).in_dll(c.CDLL(os.environ["THESEUS_NET_PLUGIN_NEXT"]), f"site_{name}")


class GpuPlugin(Plugin):
    """Gives the plugin an inaccessible address in place of each buffer's."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.shift_of: dict[int | None, int] = {}

    def pair(self, source: int = 0, destination: int = 0) -> tuple[c.c_void_p, c.c_void_p]:
        ends = super().pair(source, destination)
        self.device_of = {ends[0].value: source, ends[1].value: destination}
        return ends

    def register(self, end: c.c_void_p, buffer: Any, kind: int = net.CUDA) -> c.c_void_p | None:
        reserve, device = c.CDLL(None).mmap, self.device_of[end.value]
        reserve.restype = c.c_void_p
        site("gpu")[device] = reserve(None, len(buffer), 0, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, None)
        site("gpu_alias")[device] = c.addressof(buffer)
        self.shift_of[end.value] = site("gpu")[device] - c.addressof(buffer)
        return super().register(end, type(buffer).from_address(site("gpu")[device]), kind)

    def on_gpu(self, end: c.c_void_p, address: int) -> int:
        return address + self.shift_of[end.value]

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


def force_detours() -> None:
    """As the plugin's check does, so that no case depends on measured rates. It holds for later connections too."""
    library = c.CDLL(sys.argv[1])
    library.theseusNetControl.restype = c.POINTER(c.POINTER(c.c_void_p))
    control = library.theseusNetControl()
    assert c.CFUNCTYPE(c.c_bool, c.c_void_p)(control[0][FORCE_DETOURS])(control)


@contextmanager
def detour(plugin: Plugin) -> Iterator[list[End]]:
    with connection(plugin) as ends:
        force_detours()
        until(lambda: min(shares(*ends)) > 0.1 or None)
        yield ends


def until_only(objects: int, ends: list[End]) -> None:
    until(lambda: transfer(*ends, [100]) or site("objects")[0] == objects or None)


def closed_during_detours(plugin: Plugin) -> None:
    """Beside a lasting connection, others end at every stage of a detour. They leave nothing, and cancel nothing."""
    with detour(plugin) as lasting:
        objects, descriptors = site("objects")[0], len(os.listdir("/proc/self/fd"))
        for messages in range(60):
            with connection(plugin) as ends:
                transfer(*ends, [MESSAGE] * messages)
        until_only(objects, lasting)
        until(lambda: len(os.listdir("/proc/self/fd")) <= descriptors or None)
        with detour(plugin):
            pass
    assert site("objects")[0] == site("cancelled")[0] == 0


def closed_with_stuck_lanes(plugin: Plugin) -> None:
    """Lanes with requests outlive their connection and its communicator, until their device is back."""
    other = type(plugin)(sys.argv[1], int(sys.argv[2]))
    with detour(plugin) as lasting:
        objects = site("objects")[0]
        with detour(other) as ends:
            site("link")[2] = SILENT
            transfer(*ends, [MESSAGE] * 8)
        site("link")[2] = SILENT
        other.finalize()
        assert site("objects")[0] > objects
        assert site("finalized")[0] == 0
        site("link")[2] = UP
        until_only(objects, lasting)
        until(lambda: transfer(*lasting, [100]) or site("finalized")[0] == 1 or None)
    assert site("objects")[0] == site("cancelled")[0] == 0


def aborted_during_a_detour(plugin: Plugin) -> None:
    """Only NCCL's own requests are cancelled, as they would be without the wrapper."""
    with detour(plugin) as lasting:
        objects = site("objects")[0]
        with detour(plugin) as (sender, receiver):
            site("link")[1:] = [SILENT] * 3
            before = site("bytes")[0]
            send, receive = partial(sender.send, iter([MESSAGE])), partial(receiver.receive, iter([MESSAGE]))
            until(lambda: receive() or send() or site("bytes")[0] > before or None)
        until_only(objects, lasting)
        assert site("cancelled")[0] <= 2  # the message's start, at each end


def lanes_die(plugin: Plugin) -> None:
    """The own device finishes what the others have begun. Their lanes stay open until no other connection is left."""
    with detour(plugin) as (sender, receiver):
        site("link")[1:] = [SILENT, FAILING, SILENT]
        until_direct(sender, receiver)
        assert site("cancelled")[0] == 0
    assert site("objects")[0] == 0


def lost_pieces(plugin: Plugin) -> None:
    """Another lane carries pieces that are lost although their sends have completed."""
    with detour(plugin) as (sender, receiver):
        every_kind_of_call(sender, receiver)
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


def stalled(plugin: Plugin) -> None:
    """However long NCCL's connection stands still, it stays open, and no other device repeats its messages."""
    with connection(plugin) as (sender, receiver):
        objects, site("link")[0] = site("objects")[0], SILENT
        send, receive = partial(sender.send, iter([MESSAGE])), partial(receiver.receive, iter([MESSAGE]))
        end = time.monotonic() + 10 * float(os.environ["THESEUS_HEARTBEAT_TIMEOUT"])
        while time.monotonic() < end:
            assert (receive(), send()) == (None, None)
        site("link")[0] = UP
        until(lambda: (receive(), send(), sender.done == receiver.done == 2 or None)[2])
        assert (list(site("bytes")), site("objects")[0]) == ([100 + MESSAGE, 0, 0, 0], objects)
    assert site("cancelled")[0] == 0


def failing(plugin: Plugin) -> None:
    """The error of the site's plugin is NCCL's at once."""
    with connection(plugin) as (sender, receiver):
        site("link")[0] = FAILING
        with fails(net.REMOTE_ERROR, "isend of the site's plugin Sockets"):
            sender.send(iter([100]))
        with fails(net.REMOTE_ERROR, "at the other end, isend"):
            until(partial(receiver.receive, iter([100])))


if __name__ == "__main__":
    own = (GpuPlugin if ON_GPUS else Plugin)(sys.argv[1], int(sys.argv[2]))
    for name in sys.argv[3:]:
        globals()[name](own)
    own.finalize()
