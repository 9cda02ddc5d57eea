"""Calls a net plugin as NCCL's proxy does. The interface is declared here a second time, apart from csrc/net_plugin.

As a program (`LIBRARY send|receive`) it is one end of a checked stream; `TwoProcesses` starts both.
"""

from __future__ import annotations

import ctypes as c
import faulthandler
import os
import random
import select
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

VERSIONS = (8, 10, 11, 12)
HANDLE_BYTES = 128
HOST, CUDA, DMABUF = 1, 2, 4
INVALID_ARGUMENT, INVALID_USAGE, REMOTE_ERROR = 4, 5, 6
# NCCL's default buffer of a connection.
STEPS, STEP_BYTES = 8, 512 << 10
TAG = 3
_GUARD = b"\xa5" * 64
_PATTERN = random.Random(0).randbytes(4 << 20)
_LOGGER = c.CFUNCTYPE(None, c.c_int, c.c_ulong, c.c_char_p, c.c_int, c.c_char_p, c.c_void_p)


def functions_of(version: int) -> list[str]:
    """The members of a plugin's table after its name, in order."""
    names = "init devices getProperties listen connect accept regMr regMrDmaBuf deregMr isend irecv iflush test"
    names += " closeSend closeRecv closeListen getDeviceMr irecvConsumed"
    return (names + " makeVDevice" * (version >= 10) + " finalize setNetAttr" * (version >= 11)).split()


def properties_of(version: int) -> type[c.Structure]:
    """A device's properties."""
    members: list[tuple[int, str, Any]] = [
        (8, "name pciPath", c.c_char_p),
        (8, "guid", c.c_uint64),
        (8, "ptrSupport regIsGlobal", c.c_int),
        (10, "forceFlush", c.c_int),
        (8, "speed port", c.c_int),
        (8, "latency", c.c_float),
        (8, "maxComms maxRecvs netDeviceType netDeviceVersion", c.c_int),
        (10, "ndevs", c.c_int),
        (10, "devs", c.c_int * (8 if version >= 12 else 4)),
        (10, "maxP2pBytes maxCollBytes", c.c_size_t),
        (11, "maxMultiRequestSize", c.c_int),
        (12, "railId planeId", c.c_int16),
    ]
    fields = [(name, kind) for since, names, kind in members if version >= since for name in names.split()]
    return type("Properties", (c.Structure,), {"_fields_": fields})


class PluginError(Exception):
    """A call has not returned ncclSuccess. The text is the last warning."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


def until[T](step: Callable[[], T | None], seconds: float = 60) -> T:
    """Repeats a call until it gives something."""
    deadline = time.monotonic() + seconds
    while (result := step()) is None:
        if time.monotonic() > deadline:
            raise TimeoutError("the plugin makes no progress")
        time.sleep(0.001)
    return result


class Plugin:
    """One version of a plugin, initialised for one communicator."""

    def __init__(self, library: str | int, version: int, traffic_class: int = -1) -> None:
        """`library`: its path, or the address of its table."""
        self.version, self.warning, self.optional = version, "", True
        names = functions_of(version)
        if isinstance(library, str):
            library = c.addressof(c.c_char.in_dll(c.CDLL(library), f"ncclNetPlugin_v{version}"))
        table = (c.c_void_p * (1 + len(names))).from_address(library)
        self.functions = {"init": c.CFUNCTYPE(c.c_int)(table[1] or 0)}
        self._logger = _LOGGER(self._log)
        self._config = c.c_int(traffic_class)
        self._handles: dict[bytes, Any] = {}  # a transport may keep the state of connect in them
        self._context: list[c.c_void_p] = []
        self._size: Any = c.c_int if version == 8 else c.c_size_t
        self._profiler = [] if version == 8 else [None]
        if version >= 11:
            self._context = [c.c_void_p()]
            config = c.c_int(traffic_class)  # need not outlive the call
            self.call("init", c.byref(self._context[0]), c.c_uint64(7), c.byref(config), self._logger, None)
            config.value = -1
        else:
            self.call("init", self._logger, *self._profiler)
        # init may have changed the table.
        self.name = c.string_at(table[0] or 0).decode()
        self.functions = {name: c.CFUNCTYPE(c.c_int)(at) for name, at in zip(names, table[1:], strict=True) if at}

    def _log(self, level: int, _flags: int, _file: bytes, _line: int, text: bytes, first: int) -> None:
        if level == 2:
            self.warning = (text % c.string_at(first)).decode()
            if __name__ == "__main__":  # the other end may fail first, and this one is then killed
                print(self.warning, file=sys.stderr, flush=True)

    def call(self, name: str, *arguments: Any) -> None:
        """Raises PluginError."""
        if code := self.functions[name](*arguments):
            raise PluginError(code, self.warning)

    def _made(self, name: str, *before: Any, after: Iterable[Any] = (), preset: int = 0) -> c.c_void_p | None:
        made = c.c_void_p(preset)
        self.call(name, *before, c.byref(made), *after)
        return made if made.value else None

    def devices(self) -> int:
        """Returns their number."""
        count = c.c_int(-1)
        self.call("devices", c.byref(count))
        return count.value

    def properties(self, device: int = 0) -> Any:
        """Also checks that nothing is written behind them."""
        kind = properties_of(self.version)
        memory = bytearray(b"\xa5" * c.sizeof(kind) + _GUARD)
        properties = kind.from_buffer(memory)
        self.call("getProperties", device, c.byref(properties))
        assert memory.endswith(_GUARD)
        return properties

    def fuse(self, parts: Sequence[int]) -> int:
        """Returns the new device."""
        device = c.c_int(-1)
        self.call("makeVDevice", c.byref(device), (c.c_int * 9)(len(parts), *parts))
        return device.value

    def listen(self, device: int = 0) -> tuple[c.c_void_p | None, bytes]:
        """Returns the listener and its handle."""
        handle = c.create_string_buffer(bytes(HANDLE_BYTES) + _GUARD, HANDLE_BYTES + len(_GUARD))
        listener = self._made("listen", *self._context, device, handle)
        assert listener is not None
        assert handle.raw.endswith(_GUARD)
        return listener, handle.raw[:HANDLE_BYTES]

    def connect(self, handle: bytes, device: int = 0) -> c.c_void_p | None:
        """None: call again."""
        config = [c.byref(self._config)] if self.version == 10 else []
        copy = self._handles.setdefault(handle, c.create_string_buffer(handle, HANDLE_BYTES))
        return self._made("connect", *self._context, device, *config, copy, after=[c.byref(c.c_void_p())])

    def accept(self, listener: c.c_void_p | None) -> c.c_void_p | None:
        """None: call again."""
        return self._made("accept", listener, after=[c.byref(c.c_void_p())])

    def pair(self, source: int = 0, destination: int = 0) -> tuple[c.c_void_p, c.c_void_p]:
        """Returns both ends, on two devices. NCCL closes the listener as soon as it has accepted."""
        listener, handle = self.listen(destination)
        assert self.accept(listener) is None
        ends: list[Any] = [None, None]

        def step() -> bool | None:
            ends[:] = ends[0] or self.connect(handle, source), ends[1] or self.accept(listener)
            return all(ends) or None

        until(step)
        self.call("closeListen", listener)
        return ends[0], ends[1]

    def register(self, end: c.c_void_p, buffer: Any, kind: int = HOST) -> c.c_void_p | None:
        """Returns the memory handle."""
        return self._made("regMr", end, buffer, c.c_size_t(len(buffer)), kind)

    def register_dmabuf(self, end: c.c_void_p, buffer: Any, descriptor: int) -> c.c_void_p | None:
        """The same for a GPU's memory."""
        return self._made("regMrDmaBuf", end, buffer, c.c_size_t(len(buffer)), CUDA, c.c_uint64(0), descriptor)

    def isend(self, end: c.c_void_p, address: int, size: int, region: Any = None, tag: int = TAG) -> c.c_void_p | None:
        """None: call again."""
        return self._made("isend", end, c.c_void_p(address), self._size(size), tag, region, *self._profiler)

    def irecv(self, end: c.c_void_p, address: int, size: int, region: Any = None) -> c.c_void_p | None:
        """None: call again."""
        return self.irecv_group(end, [(address, size, TAG)], region)

    def irecv_group(self, end: c.c_void_p, buffers: Sequence[tuple[int, int, int]], region: Any) -> c.c_void_p | None:
        """`buffers`: address, size and tag. With LL, NCCL presets the request to 1 for "completion is optional"."""
        count = len(buffers)
        columns = zip((c.c_void_p, self._size, c.c_int), zip(*buffers, strict=True), strict=True)
        arrays = [(kind * count)(*values) for kind, values in columns] + [(c.c_void_p * count)(*[region] * count)]
        events = [(c.c_void_p * count)() for _ in self._profiler]
        return self._made("irecv", end, count, *arrays, *events, preset=int(self.version > 8 and self.optional))

    def iflush(self, end: c.c_void_p, address: int, size: int, region: Any) -> c.c_void_p | None:
        """None: there is nothing to wait for."""
        return self._made("iflush", end, 1, *map(c.byref, (c.c_void_p(address), c.c_int(size), region)), preset=1)

    def test_group(self, request: c.c_void_p | None, count: int) -> list[int] | None:
        """Returns the sizes once it is done; the request is then gone."""
        done, sizes = c.c_int(1), (c.c_int * count)(*[-1] * count)
        self.call("test", request, c.byref(done), sizes)
        assert done.value in (0, 1)
        return list(sizes) if done.value else None

    def test(self, request: c.c_void_p | None) -> int | None:
        """The same for one buffer."""
        sizes = self.test_group(request, 1)
        return None if sizes is None else sizes[0]

    def finalize(self) -> None:
        """Ends the communicator."""
        if self._context:
            self.call("finalize", *self._context)


def content(number: int, size: int) -> bytes:
    """What the message with this number holds."""
    start = number * 4099 % (1 << 20)
    return _PATTERN[start : start + size]


class End:
    """One end with NCCL's ring of steps: requests are tested in order, and a step is reused as soon as it is done."""

    def __init__(self, plugin: Plugin, end: c.c_void_p, steps: int = STEPS, step_bytes: int = STEP_BYTES) -> None:
        self.plugin, self.end, self.steps, self.step_bytes = plugin, end, steps, step_bytes
        self.buffer = c.create_string_buffer(steps * step_bytes)
        self.region = plugin.register(end, self.buffer)
        self.requests: deque[tuple[c.c_void_p, int]] = deque()
        self.done = 0
        self._refused: int | None = None  # the size of a send that is to be posted again

    def _address(self, number: int) -> int:
        return c.addressof(self.buffer) + number % self.steps * self.step_bytes

    def _oldest(self) -> int | None:
        size = self.plugin.test(self.requests[0][0]) if self.requests else None
        if size is not None:
            assert size == self.requests.popleft()[1], f"message {self.done} has {size} bytes"
            self.done += 1
        return size

    def send(self, sizes: Iterator[int]) -> int | None:
        """Posts what fits, and returns the size of a send that is done."""
        while len(self.requests) < self.steps:
            number, size = self.done + len(self.requests), self._refused
            if size is None:
                if (size := next(sizes, None)) is None:
                    break
                c.memmove(self._address(number), content(number, size), size)
            request = self.plugin.isend(self.end, self._address(number), size, self.region)
            self._refused = size if request is None else None
            if request is None:
                break
            self.requests.append((request, size))
        if (size := self._oldest()) is not None:
            c.memset(self._address(self.done - 1), 0xEE, size)
        return size

    def receive(self, sizes: Iterator[int]) -> int | None:
        """Posts whole steps, and returns the size of a receive that is done and right."""
        while len(self.requests) < self.steps and (size := next(sizes, None)) is not None:
            address = self._address(self.done + len(self.requests))
            c.memmove(address + size, _GUARD, min(len(_GUARD), self.step_bytes - size))
            request = self.plugin.irecv(self.end, address, self.step_bytes, self.region)
            assert request is not None, "a connection must hold 32 requests"
            self.requests.append((request, size))
        if (size := self._oldest()) is not None:
            expected = (content(self.done - 1, size) + _GUARD)[: self.step_bytes]
            assert c.string_at(self._address(self.done - 1), len(expected)) == expected, f"message {self.done - 1}"
        return size

    def close(self, function: str) -> None:
        """`function`: closeSend or closeRecv."""
        self.plugin.call("deregMr", self.end, self.region)
        self.plugin.call(function, self.end)


def transfer(sender: End, receiver: End, sizes: list[int], each: Callable[[int], object] = bool) -> None:
    """Moves messages in one thread. `each` gets the number of those received so far, after every one."""
    to_send, to_receive, first = iter(sizes), iter(sizes), receiver.done

    def step() -> bool | None:
        while sender.send(to_send) is not None:
            pass
        while receiver.receive(to_receive) is not None:
            each(receiver.done - first)
        return sender.done == receiver.done == first + len(sizes) or None

    until(step)


class TwoProcesses:
    """An endless checked stream on each device, from a process with the first environment to one with the second."""

    def __init__(self, library: str, environments: Iterable[Mapping[str, str]]) -> None:
        self.sender, self.receiver = (
            subprocess.Popen(
                [sys.executable, __file__, library, role],
                env={**os.environ, **environment},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                bufsize=0,
            )
            for role, environment in zip(("send", "receive"), environments, strict=True)
        )
        assert self.sender.stdin is not None
        assert self.receiver.stdout is not None
        self.sender.stdin.write(self.receiver.stdout.readline())
        self.received = 0  # bytes
        threading.Thread(target=self._count, args=[self.receiver.stdout], daemon=True).start()

    def _count(self, lines: Iterable[bytes]) -> None:
        for _ in lines:
            self.received += STEP_BYTES

    def running(self) -> bool:
        """False once an end has met an error or a wrong byte."""
        return self.sender.poll() is None and self.receiver.poll() is None

    def wait_for(self, messages: int) -> None:
        """Returns when so many more have been received. Raises ChildProcessError if an end has failed."""
        wanted = self.received + messages * STEP_BYTES
        until(lambda: self.received >= wanted or not self.running() or None, 120)
        if not self.running():
            for process in (self.sender, self.receiver):  # the later one may know the cause
                with suppress(subprocess.TimeoutExpired):
                    process.wait(10)
            raise ChildProcessError(f"an end of the stream has failed: {self.sender.poll()=}, {self.receiver.poll()=}")

    def __enter__(self) -> TwoProcesses:
        return self

    def __exit__(self, *_: object) -> None:
        for process in (self.receiver, self.sender):
            process.kill()
        for process in (self.receiver, self.sender):
            process.wait()


def stream(library: str, role: str) -> None:
    """Runs until standard input ends. As in a collective, no connection gets far ahead of the others."""
    plugin = Plugin(library, VERSIONS[-1])
    devices = range(plugin.devices())
    if role == "send":
        handles = [bytes.fromhex(word) for word in input().split()]
        ends = [End(plugin, until(partial(plugin.connect, handles[device], device))) for device in devices]
    else:
        listeners = [plugin.listen(device) for device in devices]
        print(*(handle.hex() for _, handle in listeners), flush=True)
        ends = [End(plugin, until(partial(plugin.accept, listener))) for listener, _ in listeners]
    while not select.select([sys.stdin], [], [], 0.001)[0]:
        for end in ends:
            room = min(each.done for each in ends) + STEPS - end.done - len(end.requests)
            sizes = iter([STEP_BYTES] * room)
            if role == "send":
                end.send(sizes)
            elif end.receive(sizes) is not None:
                print(flush=True)


if __name__ == "__main__":
    faulthandler.enable()
    try:
        stream(*sys.argv[1:])
    except PluginError as error:
        sys.exit(error.code)
