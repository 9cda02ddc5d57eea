"""Marked TCP traffic that builds a queue at the narrowest link of a path."""

from __future__ import annotations

import asyncio
import socket
import struct
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, suppress

from leveller.check.messages import STREAMS
from leveller.check.probes import mark

__all__ = ["loaded"]

_CONNECT_SECONDS = 5.0


@asynccontextmanager
async def loaded(family: socket.AddressFamily, address: tuple[str, int], dscp: int) -> AsyncIterator[None]:
    """Sends as fast as possible during the block. Raises OSError."""
    stop = threading.Event()
    with ExitStack() as stack:
        streams = [stack.enter_context(socket.socket(family)) for _ in range(STREAMS)]
        for stream in streams:
            mark(stream, dscp)
            await _connect(stream, address)
        with ThreadPoolExecutor(STREAMS) as pool:
            try:
                senders = [pool.submit(_send, stream, stop) for stream in streams]
                yield
            finally:
                stop.set()
        for sender in senders:
            sender.result()


async def _connect(stream: socket.socket, address: tuple[str, int]) -> None:
    # Closing discards what is unsent, so that the load ends at once.
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    with suppress(OSError):  # BBR and DCTCP avoid the queue that the check needs
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
    stream.setblocking(False)
    try:
        await asyncio.wait_for(asyncio.get_running_loop().sock_connect(stream, address), _CONNECT_SECONDS)
    except OSError:
        raise OSError(f"the load cannot connect to port {address[1]}: let TCP through to ephemeral ports") from None


def _send(stream: socket.socket, stop: threading.Event) -> None:
    block = bytes(1 << 20)
    stream.settimeout(0.05)
    while not stop.is_set():
        with suppress(TimeoutError):
            stream.send(block)
