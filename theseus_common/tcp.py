"""TCP sockets whose packets have a DSCP from the first one on, so that a full link cannot starve their handshake."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Iterable
from typing import Protocol

__all__ = ["connect", "set_dscp"]


class _Socket(Protocol):
    def setsockopt(self, level: int, option: int, value: int, /) -> None: ...


def set_dscp(sockets: Iterable[_Socket], dscp: int) -> None:
    """Marks the packets of sockets; closed ones are skipped. Accepted connections inherit their listener's mark."""
    for each in sockets:
        for level, option in ((socket.IPPROTO_IP, socket.IP_TOS), (socket.IPPROTO_IPV6, socket.IPV6_TCLASS)):
            with contextlib.suppress(OSError):
                each.setsockopt(level, option, dscp << 2)


async def connect(host: str, port: int, dscp: int, *, source: str = "", segment_bytes: int = 0) -> socket.socket:
    """Connects to the first address of a host that accepts. Raises the OSError of the first, the preferred one.

    source: the local address, if not any
    segment_bytes: the largest segment, if not the path's
    """
    loop = asyncio.get_running_loop()
    try:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:  # only a name needs the resolver's thread
        addresses = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    failures: list[OSError] = []
    for family, kind, protocol, _, where in addresses:
        try:
            with contextlib.ExitStack() as opened:
                connection = opened.enter_context(socket.socket(family, kind, protocol))
                connection.setblocking(False)
                set_dscp([connection], dscp)
                if segment_bytes:
                    with contextlib.suppress(OSError):
                        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, segment_bytes)
                if source:
                    connection.bind(socket.getaddrinfo(source, 0, family, flags=socket.AI_NUMERICHOST)[0][4])
                await loop.sock_connect(connection, where)
                opened.pop_all()
        except OSError as error:
            failures.append(error)
        else:
            return connection
    raise failures[0]
