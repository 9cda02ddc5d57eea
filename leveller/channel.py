"""Authenticated TCP between agents, commands and the controller (see theseus_common/secure_channel.py)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
import stat
import struct
from collections.abc import Awaitable, Callable
from pathlib import Path

from leveller.core.marking import Marking
from leveller.wire import LONGEST, BadMessage, Message, decode, encode
from theseus_common import tcp
from theseus_common.files import naming, read_limited
from theseus_common.secure_channel import (
    CONNECTION_ERRORS,
    Handshake,
    HandshakeLimit,
    Protocol,
    Refused,
    SecureStream,
)

__all__ = ["Channel", "Refused", "connect", "create_secret", "read_secret", "serve"]

_PROTOCOL = Protocol(
    name="LEVELLER",
    magic=b"LEVELLER",
    version=1,
    hello=struct.Struct("<8sH32s"),
    header=struct.Struct("<I"),
    max_payload=LONGEST,
    label=lambda purpose: b"leveller " + purpose + b"\0",
)
_HANDSHAKE_SECONDS = 3.0
_DSCP = Marking().control  # above all levels, so that messages do not queue behind the jobs' traffic
_KEEPALIVE = {socket.TCP_KEEPIDLE: 30, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 6}  # 90 s in all


def create_secret(path: Path) -> bool:
    """Writes a new secret that only this user can read, unless the file exists. Returns whether it did."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return False
    with open(descriptor, "w") as file:
        print(secrets.token_hex(32), file=file)
    return True


def read_secret(path: Path | None) -> bytes:
    """Returns the cluster's secret, from a file or from LEVELLER_SECRET. ValueError says what is wrong with it."""
    if path is None:
        secret = os.environ.get("LEVELLER_SECRET", "").encode()
        if not secret:
            raise ValueError("no secret: name a file with --secret, or set LEVELLER_SECRET")
    else:
        mode = path.stat().st_mode
        if mode & (stat.S_IRWXG | stat.S_IRWXO):
            raise ValueError(f"{path} can be read by others: chmod 600 {path}")
        with naming(path):
            secret = read_limited(path, 1 << 20).strip()
    if len(secret) < 16:
        raise ValueError("the secret has fewer than 16 bytes: make one with 'openssl rand -hex 32'")
    return secret


class Channel(SecureStream):
    """An authenticated connection that carries LEVELLER's messages."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, send_key: bytes, receive_key: bytes
    ) -> None:
        super().__init__(_PROTOCOL, reader, writer, send_key, receive_key)

    @property
    def peer(self) -> str:
        """The peer's address."""
        name = self._writer.get_extra_info("peername")
        return str(name[0]) if name else "?"

    def send(self, message: Message) -> None:
        """Queues a message. Raises Refused if the peer has stopped reading."""
        self.send_frame(encode(message))

    async def receive(self) -> Message:
        """Returns the next message. Raises Refused, or OSError or asyncio.IncompleteReadError at the end."""
        payload, _ = await self.receive_frame()
        try:
            return decode(payload)
        except BadMessage as error:
            raise Refused(str(error)) from None


def _keep_alive(writer: asyncio.StreamWriter) -> None:
    """A connection between agents may be idle for any time, so only probes show that the peer's host is gone."""
    raw = writer.get_extra_info("socket")
    with contextlib.suppress(OSError):
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE.items():
            raw.setsockopt(socket.IPPROTO_TCP, option, value)


async def connect(host: str, port: int, secret: bytes) -> Channel:
    """Connects to the controller. Raises OSError, or Refused if the handshake fails."""
    try:
        return await asyncio.wait_for(_connect(host, port, secret), _HANDSHAKE_SECONDS)
    except TimeoutError:
        raise Refused(f"{host}:{port} does not answer as a controller does") from None
    except asyncio.IncompleteReadError:
        raise Refused(f"{host}:{port} closed the connection: is it a controller with the same secret?") from None


async def _connect(host: str, port: int, secret: bytes) -> Channel:
    reader, writer = await asyncio.open_connection(sock=await tcp.connect(host, port, _DSCP), limit=2 * LONGEST)
    try:
        _keep_alive(writer)
        handshake = Handshake(_PROTOCOL, secret, reader, writer)
        await handshake.connect()
        return Channel(reader, writer, handshake.key(b"up"), handshake.key(b"down"))
    except BaseException:
        writer.close()
        raise


async def serve(
    host: str | None, port: int, secret: bytes, handle: Callable[[Channel], Awaitable[None]]
) -> asyncio.Server:
    """Listens, and runs `handle` for each authenticated connection. Raises OSError if the port is in use."""
    limit = HandshakeLimit()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Python 3.12.1 prints a traceback for a handler that ends cancelled, as at Ctrl-C. Nothing awaits this task.
        with contextlib.closing(writer), contextlib.suppress(*CONNECTION_ERRORS, asyncio.CancelledError):
            _keep_alive(writer)
            handshake = Handshake(_PROTOCOL, secret, reader, writer)
            with limit.slot():
                await asyncio.wait_for(handshake.accept(), _HANDSHAKE_SECONDS)
            await handle(Channel(reader, writer, handshake.key(b"down"), handshake.key(b"up")))

    server = await asyncio.start_server(accept, host, port, limit=2 * LONGEST, start_serving=False)
    tcp.set_dscp(server.sockets, _DSCP)
    await server.start_serving()
    return server
