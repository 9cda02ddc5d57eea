"""RDMA queue pairs of processes that `leveller run` started, whose traffic class can change while they are connected.

The library that is loaded before such a process (csrc/leveller_shim/shim/frames.h) says which pairs there are,
over the socket of theseus.py, in frames of fixed length:

    HELLO  16  ->  u32 version
    PAIR   17  ->  own and peer's end, u32 UDP source port, u32 mark times 4, u32 its own mark times 4, u32 errno
    GONE   18  ->  own end
    MARK   19  <-  own end, u32 mark
    MARKED 20  ->  own end, u32 mark times 4, u32 errno
    PEER   21  <>  gid of the sender, gid of the receiver, what one end of a pair tells the other: 28 bytes

An end is a gid, 16 bytes, and u32 the pair's number. An errno says why a class is not, or cannot be, what was asked.
A pair is a flow like any other: that of its RoCE v2 packets. A mark is a level's DSCP, for which the library takes a
class from the site's table. The pair's own mark stands for the class that the program chose.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import os
import struct
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from leveller.core.model import FiveTuple
from leveller.enforce.effective import Effective
from theseus_common.frames import frame

__all__ = ["HELLO", "NO_TABLE", "PEER_BYTES", "ROCE_PORT", "End", "QueuePairs", "address_of_gid"]

VERSION = 1
HELLO, PAIR, GONE, MARK, MARKED, PEER = range(16, 22)
PEER_BYTES = 60
_PAIR = struct.Struct("<16sI16sIIIII")
_END = struct.Struct("<16sI")
_MARK = struct.Struct("<16sII")
_MARKED = struct.Struct("<16sIII")
_PEER = struct.Struct("<16s16sIII16x")
ROCE_PORT = 4791
_IPV6_ADDRESSES = Path("/proc/net/if_inet6")
_MAX_PAIRS_A_USER = 1 << 16
_MAX_UNREAD = 16 << 20
#: Transient errors. Each attempt can stall a program for half a second, so retries back off.
_TRANSIENT = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH)
_LONGEST_RETRY = 60.0
NO_TABLE = "the process has no table of the fabric's classes: set THESEUS_IB_CLASSES, for example in /etc/nccl.conf"
_REASONS = {
    errno.ENODATA: NO_TABLE,
    errno.EOPNOTSUPP: "the program uses this queue pair in a way that cannot be taken up again",
    errno.ENOSPC: "the device has no room for the last request that a change needs",
    errno.EHOSTUNREACH: "the process at the other end was not started by `leveller run`, or its agent is not there",
    errno.ENETUNREACH: "the other end's address does not resolve (ARP, neighbour discovery), which a change needs",
    errno.EPROTONOSUPPORT: "the queue pair is on InfiniBand or RoCE v1, which have no DSCP: use a GID of RoCE v2",
    errno.ETIMEDOUT: "the queue pair did not come to rest in time",
    errno.EPROTO: "the device does not tell its sequence numbers",
    errno.ENOTCONN: "the queue pair is in error",
}


class End(NamedTuple):
    """One end of a connection: numbers are unique on a device, which the gid names."""

    gid: bytes
    number: int


@dataclass
class _Pair:
    """A queue pair as its process reported it.

    wanted, effective: DSCP; `error`: why they differ, None while it changes; `failed`: tries for this DSCP
    route: the address of the peer's agent
    """

    pid: int
    uid: int
    peer: End
    flow: FiveTuple
    writer: asyncio.StreamWriter
    own: int
    wanted: int
    effective: int
    error: int | None
    route: str
    failed: int = 0


def address_of_gid(gid: bytes) -> str:
    """Returns the IP address that a RoCE v2 gid is."""
    address = ipaddress.IPv6Address(gid)
    return str(address.ipv4_mapped or address)


def _is_link_local(gid: bytes) -> bool:
    return ipaddress.IPv6Address(gid).is_link_local


def _zone_of(gid: bytes) -> str:
    """Returns `%interface` for a link-local gid of this host, whose address means nothing without it; else nothing."""
    if _is_link_local(gid):
        with suppress(OSError):
            for address, *_, interface in map(str.split, _IPV6_ADDRESSES.read_text().splitlines()):
                if address == gid.hex():
                    return f"%{interface}"
    return ""


class QueuePairs:
    """All queue pairs of this host that can be marked.

    on_change: called when the effective marks may differ from the last result of `apply`
    tell: receives the address and the message for a pair on another host
    """

    def __init__(self, on_change: Callable[[], None], tell: Callable[[str, bytes], None]) -> None:
        self._on_change = on_change
        self._tell = tell
        self.on_address: Callable[[str], None] = lambda _: None  # gets the local address of each new pair
        self._pairs: dict[End, _Pair] = {}
        self._of_user: Counter[int] = Counter()

    def flows_of(self, pids: Iterable[int]) -> set[FiveTuple]:
        """Returns the flows of some processes."""
        known = set(pids)
        return {pair.flow for pair in self._pairs.values() if pair.pid in known}

    @property
    def flows(self) -> set[FiveTuple]:
        """All that `apply` can mark."""
        return {pair.flow for pair in self._pairs.values()}

    def apply(self, marks: Mapping[FiveTuple, int]) -> dict[FiveTuple, Effective]:
        """Requests these DSCPs; other flows get the program's own again. Returns the effective marks."""
        found: dict[FiveTuple, Effective] = {}
        for end, pair in self._pairs.items():
            wanted = marks.get(pair.flow, pair.own)
            if wanted != pair.wanted:
                pair.wanted, pair.failed = wanted, 0
                self._ask(end, pair)
            # If pairs share a flow, one that differs represents all.
            if pair.flow in marks and (pair.flow not in found or pair.effective != wanted):
                found[pair.flow] = Effective(wanted, pair.effective, _reason(pair))
        return found

    def _ask(self, end: End, pair: _Pair) -> None:
        pair.error = None
        _send(pair.writer, MARK, _MARK.pack(*end, pair.wanted))

    def deliver(self, message: bytes) -> None:
        """Delivers a peer's message to a local pair. Drops it if the pair is unknown or the sender is not its peer."""
        origin, target, _, number, own = _PEER.unpack(message)
        pair = self._pairs.get(End(target, own))
        if pair is not None and pair.peer == End(origin, number):
            _send(pair.writer, PEER, message)

    async def serve(
        self,
        pid: int,
        greeting: bytes,
        frame: Callable[[], Awaitable[tuple[int, bytes]]],
        writer: asyncio.StreamWriter,
        uid: int = 0,
    ) -> None:
        """Serves a process of the user `uid` until it exits.

        Raises ValueError or struct.error for a malformed frame.
        """
        if greeting != struct.pack("<I", VERSION):
            raise ValueError("another version")
        try:
            while True:
                kind, payload = await frame()
                self._take(pid, uid, kind, payload, writer)
        finally:
            gone = [end for end, pair in self._pairs.items() if pair.writer is writer]
            for end in gone:
                self._remove(end)

    def _remove(self, end: End) -> None:
        if (pair := self._pairs.pop(end, None)) is not None:
            self._of_user[pair.uid] -= 1

    def _take(self, pid: int, uid: int, kind: int, payload: bytes, writer: asyncio.StreamWriter) -> None:
        if kind == PAIR:
            self._add(pid, uid, payload, writer)
        elif kind == GONE:
            self._remove(self._own(_END.unpack(payload), writer))
        elif kind == MARKED:
            gid, number, traffic_class, error = _MARKED.unpack(payload)
            end = self._own((gid, number), writer)
            if end in self._pairs:
                self._marked(end, self._pairs[end], traffic_class >> 2, error)
        elif kind == PEER:
            origin, target, _, number, own = _PEER.unpack(payload)
            pair = self._pairs.get(self._own((origin, number), writer))
            if pair is None or pair.peer != End(target, own):
                return
            if pair.peer in self._pairs:
                self.deliver(payload)
            else:
                self._tell(pair.route, payload)

    def _own(self, end: tuple[bytes, int], writer: asyncio.StreamWriter) -> End:
        """Returns an end that the process owns. Raises ValueError if it belongs to another process."""
        known = self._pairs.get(End(*end))
        if known is not None and known.writer is not writer:
            raise ValueError("a process speaks for another's queue pair")
        return End(*end)

    def _add(self, pid: int, uid: int, payload: bytes, writer: asyncio.StreamWriter) -> None:
        gid, number, peer_gid, peer, port, now, own, refusal = _PAIR.unpack(payload)
        if port > 0xFFFF or now > 0xFF or own > 0xFF:
            raise ValueError("malformed queue pair")
        if self._of_user[uid] >= _MAX_PAIRS_A_USER:
            raise ValueError(f"a user has at most {_MAX_PAIRS_A_USER} queue pairs")
        flow = FiveTuple("udp", address_of_gid(gid), port, address_of_gid(peer_gid), ROCE_PORT)
        end = self._own((gid, number), writer)
        self._remove(end)
        self._of_user[uid] += 1
        zone = _zone_of(gid)
        route = flow.destination + (zone if _is_link_local(peer_gid) else "")
        dscp = now >> 2
        self._pairs[end] = _Pair(pid, uid, End(peer_gid, peer), flow, writer, own >> 2, dscp, dscp, refusal, route)
        self.on_address(flow.source + zone)

    def _marked(self, end: End, pair: _Pair, effective: int, error: int) -> None:
        if effective > 0x3F:
            raise ValueError("malformed traffic class")
        pair.effective, pair.error = effective, error
        if error in _TRANSIENT:
            pair.failed += 1
            seconds = min(_LONGEST_RETRY, 0.5 * 2 ** min(pair.failed, 16))
            asyncio.get_running_loop().call_later(seconds, self._again, end, pair, pair.wanted)
        self._on_change()

    def _again(self, end: End, pair: _Pair, wanted: int) -> None:
        if self._pairs.get(end) is pair and pair.wanted == wanted and pair.error in _TRANSIENT:
            self._ask(end, pair)


def _reason(pair: _Pair) -> str:
    if pair.effective == pair.wanted:
        return ""
    if not pair.error:
        return "the queue pair is being changed"
    # The number is untrusted, and os.strerror raises beyond a C int.
    return _REASONS.get(pair.error) or (
        os.strerror(pair.error) if pair.error in errno.errorcode else f"error {pair.error}"
    )


def _send(writer: asyncio.StreamWriter, kind: int, payload: bytes) -> None:
    if writer.is_closing():
        return  # the process has ended; asyncio would log every write
    if writer.transport.get_write_buffer_size() > _MAX_UNREAD:
        writer.close()  # the process has stopped reading
        return
    writer.write(frame(kind, payload))
