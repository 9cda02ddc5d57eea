"""Authenticated TCP connections between the agents of a job, one per pair (see theseus_common/secure_channel.py).

A frame's header is a u32 length and a u8 kind. An agent dials the members that precede it in the member list, trying
one address after another. A connector that proves the role "probe" does not join: its connection only measures the
path (probe.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import hashlib
import hmac
import ipaddress
import logging
import random
import socket
import struct
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass

from theseus_common import tcp
from theseus_common.secure_channel import (
    CONNECTION_ERRORS,
    Handshake,
    HandshakeLimit,
    Protocol,
    Refused,
    SecureStream,
)
from theseus_common.step_reports import is_leveller_running

__all__ = ["LONGEST_FRAME", "Address", "Channel", "Kind", "ProbeEnd", "key_of", "listen_sockets"]

_log = logging.getLogger(__name__)
_SEGMENT_BYTES = 1220  # fits the least MTU of IPv6, since a path may drop larger packets silently
LONGEST_FRAME = 8 << 20
_PROTOCOL = Protocol(
    name="Theseus agent",
    magic=b"THSAGENT",
    version=2,
    hello=struct.Struct("<8sI32s"),
    header=struct.Struct("<IB"),
    max_payload=LONGEST_FRAME,
    label=lambda purpose: hashlib.sha256(purpose).digest(),
    names_connector=True,
)
_TO_ACCEPTOR, _TO_CONNECTOR, _PROBE_KEY = b"to acceptor", b"to connector", b"of a probe"  # purposes of keys
_PING_SECONDS = 0.25
# A link is pinged after so many periods without a frame, and ends after so many unanswered pings: soon enough that a
# link over a dead NIC usually reconnects over another before Raft elects a new leader (replica.py). Raft's heartbeats
# keep the leader's links busy, so a healthy job pings only the links that stand by, and rarely.
_PATIENCE = 2, 2
_PATIENCE_ON_STANDBY = 20, 8
_ANSWER_WANTED = b"?"  # the payload of a ping; that of its answer is empty
_MAX_ADDRESSES = 256
_HANDSHAKE_SECONDS = 2.0
_NEXT_SECONDS = 0.3  # until the next address is dialled as well
_RETRY_SECONDS = 0.25
_PORT_ATTEMPTS = 16
_HIGHEST_DSCP = 40  # that of LEVELLER's first job
_LEVELLER_SECONDS = 2.0  # between checks for its agent


class Kind(enum.IntEnum):
    """Types of frames; those above PING go to the owner."""

    PING = 0
    RAFT = 1
    FETCH = 2
    CHUNK = 3
    ROWS = 4
    PROBE = 5
    PROBED = 6
    MEMBERS = 7
    ASK = 8
    REPLY = 9
    RECORD = 10
    DIRECTIVE = 16
    ADDRESSES = 17  # where else the sender listens; the channel handles it


class Address:
    """Where an agent listens: one port, at an address of each NIC. As text "10.0.0.1,10.1.0.1:4000"."""

    def __init__(self, addresses: list[str], port: int) -> None:
        self.addresses = addresses
        self.port = port

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parses the text form. Raises ValueError."""
        hosts, _, port = text.rpartition(":")
        if not hosts or not port.isdigit() or not 0 < int(port) < 65536:
            raise ValueError(f"invalid agent address '{text}': expected e.g. 10.0.0.1,10.1.0.1:4000")
        return cls(hosts.split(","), int(port))

    @property
    def is_loopback(self) -> bool:
        """Whether it can be reached from this machine alone, over no NIC."""
        return any(each.startswith("127.") or each == "::1" for each in self.addresses)

    def __str__(self) -> str:
        return f"{','.join(self.addresses)}:{self.port}"


def key_of(job: str, secret: bytes) -> bytes:
    """Returns the key that all connections of a job derive theirs from."""
    return hmac.digest(secret, b"theseus agent\0" + job.encode(), "sha256")


def listen_sockets(addresses: Sequence[str], port: int) -> list[socket.socket]:
    """Returns a listener on each address, all on one port (0: any). Raises OSError if the port is in use."""
    for _ in range(_PORT_ATTEMPTS - 1 if port == 0 else 0):
        with contextlib.suppress(OSError):  # the port that the first address got is taken on another one
            return _listen_all(addresses, port)
    return _listen_all(addresses, port)


def _listen_all(addresses: Sequence[str], port: int) -> list[socket.socket]:
    listeners = []
    with contextlib.ExitStack() as opened:
        for address in dict.fromkeys(addresses):
            family, _, _, _, where = socket.getaddrinfo(address, port, flags=socket.AI_NUMERICHOST)[0]
            listener = opened.enter_context(socket.create_server(where, family=family, backlog=64))
            listener.setblocking(False)
            listeners.append(listener)
            port = listener.getsockname()[1]
        opened.pop_all()
    return listeners


@dataclass(eq=False)
class _Link:
    host: str
    stream: SecureStream
    ip: str = ""  # that was dialled
    silent_periods: int = 0
    unanswered_pings: int = 0


@dataclass(frozen=True)
class ProbeEnd:
    """One end of a probe connection. `key` authenticates the acceptor's measurement."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    key: bytes


class Channel:
    """All connections of one agent. Callbacks run on the event loop."""

    def __init__(
        self,
        host: str,
        on_up: Callable[[str], None],
        on_down: Callable[[str], None],
        on_frame: Callable[[str, int, bytes], None],
    ) -> None:
        self._host = host
        self._on_up, self._on_down, self._on_frame = on_up, on_down, on_frame
        self.on_probe: Callable[[ProbeEnd], Awaitable[None]] | None = None  # serves one probe connection
        self.stands_by: Callable[[str], bool] = lambda host: False  # whether nothing depends on the link to a host now
        self._key: bytes | None = None
        self._members: frozenset[str] = frozenset()
        self._links: dict[str, _Link] = {}
        self._servers: list[asyncio.Server] = []
        self._port = 0
        self._dscp = 0
        self._addresses: set[str] = set()  # that have, or failed to get, a listener
        self._added: list[str] = []  # by listen_also
        self.other_addresses: dict[str, list[str]] = {}  # those that other agents have added
        self.on_addresses: Callable[[], None] = lambda: None  # they have changed
        self._handshakes = HandshakeLimit()
        self._tasks: set[asyncio.Task[None]] = set()

    async def serve(self, *listeners: socket.socket) -> None:
        for listener in listeners:
            address, self._port = listener.getsockname()[:2]
            self._addresses.add(address)
            self._servers.append(await asyncio.start_server(self._accept, sock=listener, limit=2 * LONGEST_FRAME))
            tcp.set_dscp([listener], self._dscp)

    def listen_also(self, addresses: Iterable[str]) -> None:
        """Listens on more NICs, and tells the other agents, who may then probe them and reconnect over them.

        An agent starts with the NICs of the rank that started it, but other ranks may have their own.
        """
        for address in addresses:
            if address in self._addresses or not self._port:
                continue
            self._addresses.add(address)
            try:
                self._spawn(self.serve(*listen_sockets([address], self._port)))
            except OSError as error:
                _log.warning(
                    "cannot listen at port %d of %s, so that NIC is not probed: %s", self._port, address, error
                )
                continue
            self._added.append(address)
            for host in self.connected:
                self._announce(host)

    def _announce(self, host: str) -> None:
        if self._added:
            self.send(host, Kind.ADDRESSES, ",".join(self._added).encode())

    def take_addresses(self, host: str, text: str) -> None:
        """Notes where else an agent listens: IP addresses, separated by commas."""
        try:
            addresses = [str(ipaddress.ip_address(each)) for each in text.split(",")[:_MAX_ADDRESSES]]
        except ValueError as error:
            return _log.warning("malformed addresses of %s: %s", host, error)
        if self.other_addresses.get(host) != addresses:
            self.other_addresses[host] = addresses
            self.on_addresses()

    def join(self, key: bytes, members: frozenset[str], dial: Mapping[str, Address], slowness: float = 1.0) -> None:
        """Starts accepting members' connections, and maintains one to each host in `dial`. Call it once.

        `slowness` multiplies the time for which a link may be silent.
        """
        self._key, self._members = key, members
        self._spawn(self._follow_leveller())
        self._spawn(self._ping(slowness * _PING_SECONDS))
        for host, address in dial.items():
            self._spawn(self._keep(host, address))

    async def leave(self) -> None:
        """Ends all connections; join() may follow."""
        self._key, self._members = None, frozenset()
        for host in list(self._links):
            self._drop(self._links[host])
        while self._tasks:  # a connection may be accepted meanwhile
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)

    async def close(self) -> None:
        await self.leave()
        for server in self._servers:
            server.close()

    def send(self, host: str, kind: int, payload: bytes) -> bool:
        """Sends a frame if the host is connected, and returns whether it did."""
        link = self._links.get(host)
        if link is None:
            return False
        try:
            link.stream.send_frame(payload, kind)
        except Refused:
            self._drop(link)
            return False
        return True

    def backlog(self, host: str) -> int:
        """Bytes that wait to go to a host; 0 without a connection."""
        link = self._links.get(host)
        return 0 if link is None else link.stream.backlog

    def is_connected(self, host: str) -> bool:
        return host in self._links

    @property
    def connected(self) -> list[str]:
        return sorted(self._links)

    def _spawn(self, coroutine: Coroutine[object, object, None]) -> None:
        task = asyncio.ensure_future(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _keep(self, host: str, address: Address) -> None:
        first = random.randrange(len(address.addresses))
        while self._key is not None:
            known = [*address.addresses, *self.other_addresses.get(host, ())]
            ips = [*known[first:], *known[:first]]
            first = (first + 1) % len(ips)
            not_before = time.monotonic() + _RETRY_SECONDS * (0.5 + random.random())
            with contextlib.suppress(*CONNECTION_ERRORS):
                link = await self._dial_any(host, ips, address.port)
                first = (known.index(link.ip) + 1) % len(known)  # if the link ends, its NIC may be the cause
                await self._run(link)
            await asyncio.sleep(not_before - time.monotonic())

    async def _dial_any(self, host: str, ips: list[str], port: int) -> _Link:
        """Dials one address after the other, without waiting long for any: a dead NIC neither answers nor refuses."""
        dials: set[asyncio.Task[_Link]] = set()
        try:
            for ip in [*ips, None]:
                if ip is not None:
                    dials.add(asyncio.ensure_future(self._dial(host, ip, port)))
                timeout = _HANDSHAKE_SECONDS if ip is None else _NEXT_SECONDS
                done, dials = await asyncio.wait(dials, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                if found := [dial for dial in done if dial.exception() is None]:
                    return found[0].result()
                if not dials and ip == ips[-1]:
                    break
            raise TimeoutError
        finally:
            for dial in dials:
                dial.cancel()

    async def _dial(self, host: str, ip: str, port: int) -> _Link:
        connection = await tcp.connect(ip, port, self._dscp, segment_bytes=_SEGMENT_BYTES)
        reader, writer = await asyncio.open_connection(sock=connection, limit=2 * LONGEST_FRAME)
        try:
            handshake = self._handshake(reader, writer)
            await handshake.connect(name=self._host.encode())
            keys = handshake.key(_TO_ACCEPTOR), handshake.key(_TO_CONNECTOR)
            return _Link(host, SecureStream(_PROTOCOL, reader, writer, *keys), ip)
        except BaseException:
            writer.close()
            raise

    async def open_probe(self, source: str, ip: str, port: int) -> ProbeEnd:
        """Connects from the address `source`. Raises OSError or EOFError; PermissionError if authentication fails."""
        reader, writer = await asyncio.open_connection(sock=await tcp.connect(ip, port, self._dscp, source=source))
        try:
            handshake = self._handshake(reader, writer)
            await handshake.connect(b"probe", self._host.encode())
            # The handshake shows that the path works. The bulk of a probe must not delay the job that is first.
            tcp.set_dscp([writer.get_extra_info("socket")], 0)
            return ProbeEnd(reader, writer, handshake.key(_PROBE_KEY))
        except BaseException as error:
            writer.transport.abort()
            if isinstance(error, Refused):
                raise PermissionError(str(error)) from None
            raise

    def _handshake(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Handshake:
        if self._key is None:
            raise Refused("this agent has not joined a job")
        return Handshake(_PROTOCOL, self._key, reader, writer)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        try:
            handshake = self._handshake(reader, writer)
            with self._handshakes.slot():
                role, name = await asyncio.wait_for(handshake.accept((b"connector", b"probe")), _HANDSHAKE_SECONDS)
            host = name.decode(errors="replace")
            if host not in self._members or host == self._host:
                raise Refused("the peer is not a member of the job")
            if role == b"connector":
                keys = handshake.key(_TO_CONNECTOR), handshake.key(_TO_ACCEPTOR)
                await self._run(_Link(host, SecureStream(_PROTOCOL, reader, writer, *keys)))
            elif self.on_probe is not None:
                await self.on_probe(ProbeEnd(reader, writer, handshake.key(_PROBE_KEY)))
        except (*CONNECTION_ERRORS, asyncio.CancelledError):
            pass  # the connection failed or was refused, or the agent is leaving the job
        finally:
            self._tasks.discard(task)
            writer.close()

    async def _run(self, link: _Link) -> None:
        """Takes frames until the connection ends or is silent for too long."""
        if (old := self._links.get(link.host)) is not None:
            self._drop(old)  # the peer has restarted
        self._links[link.host] = link
        link.stream.set_dscp(self._dscp)  # it may have changed during the handshake
        self._on_up(link.host)
        self._announce(link.host)
        try:
            while True:
                payload, (kind,) = await link.stream.receive_frame()
                link.silent_periods = link.unanswered_pings = 0
                if kind == Kind.PING:
                    if payload == _ANSWER_WANTED:
                        self.send(link.host, Kind.PING, b"")
                elif kind == Kind.ADDRESSES:
                    self.take_addresses(link.host, payload.decode(errors="replace"))
                elif self._links.get(link.host) is link:
                    self._on_frame(link.host, kind, payload)
        finally:
            self._drop(link)

    async def _follow_leveller(self) -> None:
        """Marks links and handshakes while jobs have levels. Starved ones would look like a dead NIC."""
        while True:
            if (dscp := _HIGHEST_DSCP if is_leveller_running() else 0) != self._dscp:
                self._dscp = dscp
                for server in self._servers:
                    tcp.set_dscp(server.sockets, dscp)
                for link in self._links.values():
                    link.stream.set_dscp(dscp)
            await asyncio.sleep(_LEVELLER_SECONDS)

    async def _ping(self, period: float) -> None:
        """Pings idle links and ends silent ones. Counts rounds instead of time, so that its own stalls end none."""
        while True:
            await asyncio.sleep(period)
            for link in list(self._links.values()):
                link.silent_periods += 1
                periods, pings = _PATIENCE_ON_STANDBY if self.stands_by(link.host) else _PATIENCE
                if link.unanswered_pings >= pings:
                    link.stream.drop()  # which ends _run
                elif link.silent_periods >= periods:
                    link.unanswered_pings += 1
                    self.send(link.host, Kind.PING, _ANSWER_WANTED)

    def _drop(self, link: _Link) -> None:
        link.stream.close()
        if self._links.get(link.host) is link:
            del self._links[link.host]
            self._on_down(link.host)
