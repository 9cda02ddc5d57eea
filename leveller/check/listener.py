"""The far end of a check: it discards the load, and reports when and how the probes arrived."""

from __future__ import annotations

import asyncio
import secrets
import socket
from contextlib import suppress

import msgspec

from leveller.channel import Channel, serve
from leveller.check.messages import BEGIN, LONGEST_CHECK, STREAMS, Arrivals, Offer
from leveller.check.probes import prepare_receiver, receive

__all__ = ["listen"]

_MOST_CHECKS = 16


async def listen(host: str, port: int, secret: bytes) -> asyncio.Server:
    """Answers checks at `host`, or on all addresses if that is empty. Raises OSError if the port is in use."""
    slots = asyncio.Semaphore(_MOST_CHECKS)

    async def handle(channel: Channel) -> None:
        if not slots.locked():
            async with slots:
                await asyncio.wait_for(_answer(channel, host), LONGEST_CHECK)

    return await serve(host or None, port, secret, handle)


async def _answer(channel: Channel, host: str) -> None:
    if (await channel.receive_frame())[0] != BEGIN:
        return
    loop, token = asyncio.get_running_loop(), secrets.token_bytes(16)
    family = socket.AF_INET6 if ":" in channel.peer else socket.AF_INET
    arrivals: Arrivals = {}
    with socket.create_server((host, 0), family=family) as load, socket.socket(family, socket.SOCK_DGRAM) as probes:
        if family == socket.AF_INET6:
            probes.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        prepare_receiver(probes)
        probes.bind((host, 0))
        sink = _Sink(load, channel.peer)
        loop.add_reader(probes, receive, probes, token, arrivals)
        try:
            channel.send_frame(msgspec.msgpack.encode(Offer(load.getsockname()[1], probes.getsockname()[1], token)))
            while True:
                await channel.receive_frame()
                receive(probes, token, arrivals)
                channel.send_frame(msgspec.msgpack.encode(arrivals))
                arrivals.clear()
        finally:
            loop.remove_reader(probes)
            sink.close()


class _Sink:
    """Discards what the connections from one address send."""

    def __init__(self, listener: socket.socket, peer: str) -> None:
        self._listener, self._peer = listener, peer
        self._loop = asyncio.get_running_loop()
        self._streams: list[socket.socket] = []
        self._buffer = bytearray(1 << 22)
        listener.setblocking(False)
        self._loop.add_reader(listener, self._accept)

    def close(self) -> None:
        self._loop.remove_reader(self._listener)
        while self._streams:
            self._end(self._streams[0])

    def _accept(self) -> None:
        with suppress(OSError):
            stream, address = self._listener.accept()
            if address[0] != self._peer:
                stream.close()
                return
            if len(self._streams) >= STREAMS:  # a full queue may have dropped the reset that ended an earlier load
                self._end(self._streams[0])
            self._streams.append(stream)
            self._loop.add_reader(stream, self._discard, stream)

    def _discard(self, stream: socket.socket) -> None:
        try:
            # MSG_TRUNC saves the copy, so that one thread keeps up with a fast link.
            ended = not stream.recv_into(self._buffer, 0, socket.MSG_TRUNC | socket.MSG_DONTWAIT)
        except OSError as error:
            ended = not isinstance(error, BlockingIOError)
        if ended:
            self._end(stream)

    def _end(self, stream: socket.socket) -> None:
        self._loop.remove_reader(stream)
        self._streams.remove(stream)
        stream.close()
