"""Probes measure NICs that no plan uses. Such NICs produce no flow data, and trying one in a plan slows the job.

The leader's agent asks for a probe of a flow (source host, destination host, rail). The source's agent opens a
connection from the address of that NIC to that of a NIC of the destination, sends up to PROBE_BYTES, and learns how
fast they arrived. It then repeats this over a reference path that is considered healthy. The ratio gives the NIC's
health regardless of how fast Python can send. Over the connections (channel.py, purpose "probe"):

    source      -> u32 milliseconds that it waits for; then zeros
    destination -> u64 bytes that count, u64 ns that they took, u64 bytes in all, u64 bytes/s that its NIC took in from
                   others, 16 bytes of HMAC-SHA256 over these

A probe that competes with ranks gets little bandwidth (measured: 1/26 of a NIC beside four flows). The other traffic on
the busier NIC is therefore added to a reference, and reported beside a probe.

A virtual NIC (THESEUS_NIC_RATE) is a token bucket inside the ranks, which a probe does not pass. Each end therefore
reports its bucket's current rate, and a probe that does not arrive has no result.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import ipaddress
import logging
import math
import socket
import struct
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, NamedTuple

from theseus_py import _core
from theseus_py.agent.peers.arrivals import KernelArrivals, last_stretch
from theseus_py.agent.peers.channel import Address, Channel, Kind, ProbeEnd
from theseus_py.agent.peers.traffic import Traffic, traffic_of
from theseus_py.errors import TheseusError

__all__ = [
    "PROBE_BYTES", "PROBE_SECONDS", "Measured", "Path", "Prober", "Request", "Turns", "goodput", "left_of",
    "others_beside",
]  # fmt: skip

_log = logging.getLogger(__name__)
PROBE_BYTES = 512 << 10
# Token buckets let bursts through (128 KiB plus a 64 KiB packet in our testbeds), which must not be counted.
_BURST_BYTES = 256 << 10
PROBE_SECONDS = 0.5  # one connection, from its first packet to the answer
_ANSWER_SECONDS = 0.05  # the part of it that is reserved for the answer
# Behind the job's packets on a very slow NIC, the handshake and the answer alone take longer. They get the time in
# which a healthy NIC would carry a probe, up to this.
_MOST_EXTRA_SECONDS = 1.0
_LATE_ANSWER_SECONDS = 0.4  # at least this much extra once the handshake has shown that the path is not dead
_BURST_PART = 0.2  # of its time, in which a probe that does not arrive whole has used up a burst
_QUERY_SECONDS = 0.1  # for the rate of a virtual NIC
_UNLIMITED = 1e15  # bytes per second
_INTERVAL_SECONDS = 1.0
_ASKED_SECONDS = 0.1  # a request for a flow stays valid this long
_LOST_SECONDS = 2 * PROBE_SECONDS + 1.0  # an unreported probe is considered finished after this time
_KEPT_NS = 5_000_000_000
_CHUNK = bytes(64 << 10)
# A small socket buffer bounds both the data that a probe leaves behind and the error from bursts.
_SOCKET_BYTES = 128 << 10
_BUDGET = struct.Struct("<I")
_ANSWER = struct.Struct("<QQQQ")
_TAG = 16
_REQUEST = struct.Struct("<HH")
_NO_REFERENCE = 0xFFFF
_HEADERS = 1.06  # wire bytes per payload byte, including the reverse direction's acknowledgements
_OWN_PART = 7 / 8  # leaves enough of the job's traffic for the budget to notice it (monitors/probe_budget.py)
_CROWDED = 0.25  # other traffic above this fraction of a probe's rate means contention
_MUCH = 0.5  # other traffic, relative to the reference, above which contention explains a probe's timeout
_FAILURES = (OSError, EOFError)


class Path(NamedTuple):
    """The addresses of two physical NICs."""

    source: str
    destination: str


class Request(NamedTuple):
    """One probe that the leader's agent asks for. `reference`: another rail of the source, or None.

    `paths` has the NICs of the probe and of its reference. Without it, a rail is a place in both agents' addresses.
    """

    src: str
    dst: str
    rail: int
    reference: int | None = None
    paths: tuple[Path, ...] = ()

    def encode(self) -> bytes:
        """Returns the payload of Kind.PROBE. Its receiver is the source of the probe."""
        reference = _NO_REFERENCE if self.reference is None else self.reference
        texts = self.dst, *(address for path in self.paths for address in path)
        return _REQUEST.pack(self.rail, reference) + "\0".join(texts).encode()

    @classmethod
    def decode(cls, src: str, payload: bytes) -> Request:
        """The inverse of `encode`. Raises ValueError or struct.error."""
        rail, reference = _REQUEST.unpack_from(payload)
        dst, *addresses = payload[_REQUEST.size :].decode().split("\0")
        if rail in (reference, _NO_REFERENCE) or dst in ("", src):
            raise ValueError("a probe needs two different hosts, and a reference on another rail")
        if len(addresses) not in (0, 2 if reference == _NO_REFERENCE else 4):
            raise ValueError("a probe and its reference need two addresses each")
        for address in addresses:
            ipaddress.ip_address(address)
        paths = tuple(map(Path, addresses[::2], addresses[1::2]))
        return cls(src, dst, rail, None if reference == _NO_REFERENCE else reference, paths)

    @property
    def flow(self) -> tuple[str, str, int]:
        return self.src, self.dst, self.rail

    @property
    def rails(self) -> list[int]:
        """The source's rails that it uses."""
        return [self.rail] if self.reference is None else [self.rail, self.reference]

    @property
    def nics(self) -> set[tuple[str, int | str]]:
        """The host, and the address or rail, of each NIC that it uses."""
        ends: Sequence[tuple[int | str, int | str]] = self.paths or [(rail, rail) for rail in self.rails]
        return {nic for here, there in ends for nic in ((self.src, here), (self.dst, there))}


class Turns:
    """Schedules probes: one per flow and second, one per NIC at a time, longest waiter first. Does no I/O."""

    def __init__(self) -> None:
        self._asked: dict[Request, float] = {}
        self._begun: dict[tuple[str, str, int], float] = {}
        self._running: dict[Request, float] = {}

    def take(self, request: Request, now: float) -> bool:
        """Returns whether the probe may start at `now` (seconds). If so, the caller must call `done` afterwards."""
        self._asked = {each: at for each, at in self._asked.items() if now - at < _ASKED_SECONDS} | {request: now}
        self._running = {each: at for each, at in self._running.items() if now - at < _LOST_SECONDS}
        if not self._is_due(request, now) or any(request.nics & each.nics for each in self._running):
            return False
        rivals = [each for each in self._asked if each.nics & request.nics and self._is_due(each, now)]
        if any(self._last(each) < self._last(request) for each in rivals):
            return False
        self._running[request] = self._begun[request.flow] = now
        return True

    def _last(self, request: Request) -> float:
        return self._begun.get(request.flow, -math.inf)

    def _is_due(self, request: Request, now: float) -> bool:
        return now - self._last(request) >= _INTERVAL_SECONDS

    def done(self, request: Request) -> None:
        self._running.pop(request, None)


def goodput(arrivals: list[tuple[int, int]], now: int) -> tuple[int, int]:
    """Returns bytes and their duration in ns, from arrival samples (ns, total so far) that start with (begin, 0).

    The first half of the bytes received by `now` is ignored, because it may have been a burst. So is the beginning of a
    probe that is cut short, whose burst may be most of its bytes.
    """
    total = arrivals[-1][1]
    end = arrivals[-1][0] if total >= PROBE_BYTES else now
    skipped = min(_BURST_BYTES, total // 2)
    if total < PROBE_BYTES:
        early = arrivals[0][0] + _BURST_PART * (end - arrivals[0][0])
        burst = max(so_far for at, so_far in arrivals if at <= early)
        skipped = max(skipped, burst if burst < total else 0)
    begin, before = next(arrival for arrival in arrivals if arrival[1] >= skipped)
    if before == total:  # everything arrived at once
        begin, before = arrivals[0]
    return total - before, max(1, end - begin)


class Measured(NamedTuple):
    """The bytes per second of one probe, and of other traffic on the busier of its two NICs."""

    rate: float
    others: float

    @property
    def crowded(self) -> bool:
        return self.others > _CROWDED * self.rate


def left_of(probe: Measured, reference: Measured | None) -> tuple[float, float | None] | None:
    """Returns the bytes/s of the probe, and of the reference if that has arrived; None if they tell nothing."""
    if reference is None:
        return probe.rate, None
    if reference.rate == 0:
        return (probe.rate, None) if probe.rate > 0 else None
    most = sum(reference) if reference.crowded else reference.rate
    return None if probe.rate == 0 and probe.others > _MUCH * most else (probe.rate, most)


def others_beside(own: int, own_rate: float, counted: int, seconds: float) -> float:
    """Returns the bytes per second of other traffic on a NIC that has `counted` so many bytes during a probe.

    Only a probe's last part gives its rate. On a very slow NIC, the job's burst may have ended by then, and the sum of
    both would be up to twice the NIC's speed.
    """
    least = _OWN_PART * own_rate if own < PROBE_BYTES else 0.0
    return max(0.0, counted / seconds - max(own / seconds, least) * _HEADERS)


class _Meter:
    """Measures other traffic on the NIC with an address, in one direction: sent (0) or received (1)."""

    def __init__(self, count: Callable[[], Traffic | None], way: int) -> None:
        self._count, self._way = count, way
        self._first = self._timed = count(), time.monotonic_ns()

    def restart(self) -> None:
        """Leaves out the traffic so far, unless the probe gets nothing through, which that traffic may explain."""
        self._timed = self._count(), time.monotonic_ns()

    def rate(self, own: int, own_rate: float) -> float:
        """Returns the bytes per second beside a probe that has delivered `own` bytes; 0 if the NIC is unknown."""
        before, begin = self._timed if own_rate else self._first
        after, seconds = self._count(), max(1, time.monotonic_ns() - begin) / 1e9
        if before is None or after is None:
            return 0.0
        return others_beside(own, own_rate, after[self._way] - before[self._way], seconds)


class Prober:
    """Requests probes (on the leader), sends and answers them, and keeps the results."""

    def __init__(
        self,
        host: str,
        channel: Channel,
        address_of: Callable[[str], Address | None],
        traffic: Callable[[str], Traffic | None] = traffic_of,
    ) -> None:
        """`address_of` returns the address of a host's agent, or None if it is unknown or cannot be probed.

        `traffic` returns the bytes that the NIC with an address has sent and received.
        """
        self._host = host
        self._channel = channel
        self._address_of = address_of
        self._traffic = traffic
        self._turns = Turns()  # of all hosts' probes, at the leader's agent
        self._own_turns: dict[tuple[str, int], float] = {}  # when probes from here began, by destination and rail
        self._busy: set[int] = set()  # rails
        self._tasks: set[asyncio.Task[None]] = set()
        self._results: dict[tuple[str, int], tuple[float, float | None, int]] = {}
        self.virtual_nics: dict[str, int] = {}  # the rail of each of this host's virtual NICs, by address
        self.usual = 0.0  # bytes per second of a healthy NIC; 0: unknown
        self._others: dict[tuple[str, int], tuple[float, float, float]] = {}
        self._virtual_rates: dict[tuple[str, bool], int] = {}
        channel.on_probe = self.answer

    def want(self, src: str, dst: str, rail: int, reference: int | None = None) -> None:
        """Asks `src` to probe its flow to `dst` over `rail` when that is due. May be called repeatedly.

        Does nothing if the rail addresses are unknown.
        """
        self.ask(Request(src, dst, rail, reference))

    def ask(self, request: Request) -> bool:
        """Like `want`. Returns whether the probe has begun."""
        if request.src == request.dst or request.rail == request.reference or not self._has_paths(request):
            return False
        if not self._turns.take(request, time.monotonic()):
            return False
        if request.src == self._host:
            self._begin(request, lambda: self._turns.done(request))
        elif not self._channel.send(request.src, Kind.PROBE, request.encode()):
            self._turns.done(request)
            return False
        return True

    def on_probe(self, host: str, payload: bytes) -> None:
        """Handles the leader's Kind.PROBE. Raises ValueError or struct.error if it is malformed."""
        request = Request.decode(self._host, payload)
        if not self._has_paths(request):
            raise ValueError("a probe has an unknown destination")
        self._begin(request, lambda: self._channel.send(host, Kind.PROBED, payload))

    def on_probed(self, host: str, payload: bytes) -> None:
        """Handles Kind.PROBED: a host has finished a probe. Raises ValueError or struct.error if it is malformed."""
        self._turns.done(Request.decode(host, payload))

    def rows(self) -> list[list[Any]]:
        """Returns [destination, rail, bytes/s, bytes/s of the reference, when (ns, this host's monotonic clock)].

        There is one row for the latest probe of each outgoing flow in the last 5 s. A rate of 0 means that nothing
        arrived in half a second. The reference's rate is None if none was requested or none arrived. A probe has no row
        if its reference failed too, or if other traffic explains its failure.
        """
        oldest = time.monotonic_ns() - _KEPT_NS
        self._results = {flow: result for flow, result in self._results.items() if result[2] >= oldest}
        return [[*flow, *result] for flow, result in self._results.items()]

    def others(self, dst: str, rail: int) -> tuple[float, float, float]:
        """Returns a row's bytes/s of other traffic at its source and destination, and of its reference alone."""
        return self._others.get((dst, rail), (0.0, 0.0, 0.0))

    async def stop(self) -> None:
        """Cancels running probes and forgets all results."""
        while self._tasks:  # cancel repeatedly, as in Channel.leave
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks, timeout=PROBE_SECONDS)
        self._turns = Turns()
        self._own_turns.clear()
        self._results.clear()

    # --- At the source.

    def _has_paths(self, request: Request) -> bool:
        return all(self._path(request, rail) is not None for rail in request.rails)

    def _path(self, request: Request, rail: int) -> tuple[str, str, int] | None:
        """Returns the local address, the peer's address and the peer's port for one of a request's rails."""
        here, there = self._address_of(request.src), self._address_of(request.dst)
        if here is None or there is None:
            return None
        if request.paths:
            return *request.paths[request.rails.index(rail)], there.port
        if not 0 <= rail < min(len(here.addresses), len(there.addresses)):
            return None
        return here.addresses[rail], there.addresses[rail], there.port

    def _begin(self, request: Request, at_end: Callable[[], object]) -> None:
        rails = set(request.rails)
        if self._busy & rails:
            at_end()
            return
        self._busy |= rails

        def end(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            self._busy -= rails
            at_end()

        probe: Coroutine[Any, Any, None] = self._probe(request)
        task = asyncio.ensure_future(probe)
        self._tasks.add(task)
        task.add_done_callback(end)

    async def _probe(self, request: Request) -> None:
        flow = request.dst, request.rail
        await asyncio.sleep(self._own_turns.get(flow, -math.inf) + _INTERVAL_SECONDS - time.monotonic())
        self._own_turns[flow] = time.monotonic()
        try:
            probe, others = await self._measure(request, request.rail)
            if probe.rate == 0 and self.virtual_nics:
                return
            reference = None if request.reference is None else (await self._measure(request, request.reference))[0]
        except PermissionError as error:
            _log.warning("no probe of rail %d to %s: %s", request.rail, request.dst, error)
        except Exception:
            _log.exception("a probe of rail %d to %s failed", request.rail, request.dst)
        else:
            if (left := left_of(probe, reference)) is not None:
                self._results[flow] = (*left, time.monotonic_ns())
                self._others[flow] = (*others, reference.rate if reference else 0.0)

    async def _measure(self, request: Request, rail: int) -> tuple[Measured, tuple[float, float]]:
        """Returns the result, with rate 0 if nothing arrives, and the other traffic at each end.

        Raises PermissionError if the listener fails authentication.
        """
        path = self._path(request, rail)
        if path is None:
            return Measured(0.0, 0.0), (0.0, 0.0)  # the members have changed
        meter = _Meter(lambda: self._traffic(path[0]), 0)
        extra = min(PROBE_BYTES / self.usual, _MOST_EXTRA_SECONDS) if self.usual > 0 else 0.0
        try:
            there, own = await self._push(*path, extra, meter)
        except PermissionError:
            raise
        except _FAILURES:
            there, own = Measured(0.0, 0.0), 0
        ends = (0.0, 0.0) if path[0] in self.virtual_nics else (meter.rate(own, there.rate), there.others)
        rate = min(there.rate, await self._virtual_rate(path[0], incoming=False))
        return Measured(rate, max(ends)), (ends[0] / _HEADERS, ends[1] / _HEADERS)

    async def _virtual_rate(self, address: str, *, incoming: bool) -> float:
        """Returns the bytes per second of the virtual NIC with an address; infinite for any other NIC."""
        if address not in self.virtual_nics:
            return math.inf
        # A rank serves the query. If that rank is stopped, the last answer stands.
        with contextlib.suppress(TheseusError, TimeoutError):
            query = asyncio.to_thread(_core.nic_rate, self._host, self.virtual_nics[address], incoming)
            self._virtual_rates[address, incoming] = await asyncio.wait_for(query, _QUERY_SECONDS)
        return self._virtual_rates.get((address, incoming)) or math.inf

    async def _push(self, source: str, ip: str, port: int, extra: float, meter: _Meter) -> tuple[Measured, int]:
        """Returns the destination's measurement of one probe, and the bytes that arrived."""
        loop = asyncio.get_running_loop()
        sending = PROBE_SECONDS - _ANSWER_SECONDS
        deadline = loop.time() + sending + max(extra, _LATE_ANSWER_SECONDS) / 2
        answered_by = loop.time() + PROBE_SECONDS + max(extra, _LATE_ANSWER_SECONDS)
        end = await asyncio.wait_for(self._channel.open_probe(source, ip, port), PROBE_SECONDS + extra)
        # The handshake waits for the job's burst to pass. Added to the probe, that would make a slow NIC seem fast.
        meter.restart()
        raw = end.writer.get_extra_info("socket")
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BYTES)
        # Discard unsent data on close, so that it does not keep loading a slow NIC.
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        end.writer.write(_BUDGET.pack(max(0, int(min(sending, deadline - loop.time()) * 1e3))))
        sender = asyncio.ensure_future(_send(end.writer))
        try:
            answer = await asyncio.wait_for(end.reader.readexactly(_ANSWER.size + _TAG), answered_by - loop.time())
        finally:
            sender.cancel()
            end.writer.transport.abort()
        if not hmac.compare_digest(answer[_ANSWER.size :], _tag(end, answer[: _ANSWER.size])):
            raise PermissionError("the answer was tampered with")
        moved, ns, own, others = _ANSWER.unpack_from(answer)
        return Measured(moved * 1e9 / max(1, ns), float(others)), own

    # --- At the destination.

    async def answer(self, end: ProbeEnd) -> None:
        """Serves one probe of another agent. Raises OSError, TimeoutError or EOFError if it is interrupted."""
        raw = end.writer.get_extra_info("socket")
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SOCKET_BYTES)
        head = await asyncio.wait_for(end.reader.readexactly(_BUDGET.size), PROBE_SECONDS + _MOST_EXTRA_SECONDS)
        seconds = min(_BUDGET.unpack(head)[0] / 1e3, PROBE_SECONDS)
        arrivals, kernel = [(time.monotonic_ns(), 0)], KernelArrivals(raw, PROBE_BYTES, _SOCKET_BYTES)
        meter = _Meter(lambda: self._traffic(raw.getsockname()[0]), 1)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(_collect(end.reader, arrivals, kernel), seconds)
        own = arrivals[-1][1]
        moved, ns = last_stretch(kernel.samples, PROBE_BYTES, _BURST_BYTES) or goodput(arrivals, time.monotonic_ns())
        others = int(meter.rate(own, moved * 1e9 / max(1, ns)))
        if (address := raw.getsockname()[0]) in self.virtual_nics:
            moved, ns = int(min(await self._virtual_rate(address, incoming=True), _UNLIMITED)), 10**9
        payload = _ANSWER.pack(moved, ns, own, others)
        end.writer.write(payload + _tag(end, payload))
        # Closing with unread bytes would reset the connection and could lose the answer.
        await asyncio.wait_for(_collect(end.reader, arrivals, kernel, PROBE_BYTES + 1), PROBE_SECONDS)


async def _send(writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        for _ in range(PROBE_BYTES // len(_CHUNK)):
            writer.write(_CHUNK)
            await writer.drain()


async def _collect(
    reader: asyncio.StreamReader, arrivals: list[tuple[int, int]], kernel: KernelArrivals, most: int = PROBE_BYTES
) -> None:
    """Notes what comes in until it is `most` in all, or the end."""
    while (total := arrivals[-1][1]) < most and (data := await reader.read(min(len(_CHUNK), most - total))):
        arrivals.append((time.monotonic_ns(), total + len(data)))
        kernel.sample()


def _tag(end: ProbeEnd, payload: bytes) -> bytes:
    return hmac.digest(end.key, payload, "sha256")[:_TAG]
