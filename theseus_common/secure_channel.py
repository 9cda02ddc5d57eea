"""Authenticated TCP: the handshake and the frames of Theseus's agents and of LEVELLER.

Both sides prove that they know the shared secret before either reads a payload. Every frame carries a tag over its
sequence number, under a key for this connection and direction, so injected, dropped and replayed frames are detected.
Nothing is encrypted.

    connector -> magic, version, nonce
    acceptor  -> magic, version, nonce, proof
    connector -> proof; if the protocol names connectors, u16 length and name, which the proof covers
    frames    -> header (u32 length first), payload, 16 bytes of HMAC-SHA256 over sequence number, header and payload
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import os
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from theseus_common import tcp

__all__ = ["CONNECTION_ERRORS", "Handshake", "HandshakeLimit", "Protocol", "Refused", "SecureStream"]

_NONCE_BYTES = _PROOF_BYTES = 32
_TAG_BYTES = 16
_MAX_NAME_BYTES = 4096
_MAX_HANDSHAKES = 64
_MAX_BACKLOG = 64 << 20


class Refused(Exception):
    """The peer has another secret, speaks another protocol or version, or broke the protocol."""


#: What a failed, closed, silent or unauthenticated connection raises.
CONNECTION_ERRORS = (OSError, EOFError, Refused)


@dataclass(frozen=True)
class Protocol:
    """What differs between the users of this module."""

    name: str  # for messages
    magic: bytes
    version: int
    hello: struct.Struct  # magic, version, nonce
    header: struct.Struct  # of a frame: the payload's length, then any fields of the protocol
    max_payload: int
    label: Callable[[bytes], bytes]  # encodes the purpose of a proof or key; no label may be a prefix of another
    names_connector: bool = False


class Handshake:
    """One side of a handshake. After `connect` or `accept` has returned, `key` derives the connection's keys."""

    def __init__(
        self, protocol: Protocol, secret: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._protocol, self._secret, self._reader, self._writer = protocol, secret, reader, writer
        self._own_nonce = os.urandom(_NONCE_BYTES)
        self._hello = protocol.hello.pack(protocol.magic, protocol.version, self._own_nonce)
        self._nonces = b""  # the connector's, then the acceptor's

    async def connect(self, role: bytes = b"connector", name: bytes = b"") -> None:
        """Checks the acceptor's proof, then proves `role` and `name`. Raises one of CONNECTION_ERRORS."""
        self._writer.write(self._hello)
        self._nonces = self._own_nonce + await self._read_nonce()
        if not hmac.compare_digest(await self._reader.readexactly(_PROOF_BYTES), self.key(b"acceptor")):
            raise Refused("authentication failed: the peer has another secret")
        named = struct.pack("<H", len(name)) + name if self._protocol.names_connector else b""
        self._writer.write(self.key(role, name) + named)

    async def accept(self, roles: Sequence[bytes] = (b"connector",)) -> tuple[bytes, bytes]:
        """Returns the role and the name that the connector has proved. Raises one of CONNECTION_ERRORS."""
        self._nonces = await self._read_nonce() + self._own_nonce
        self._writer.write(self._hello + self.key(b"acceptor"))
        proof, name = await self._reader.readexactly(_PROOF_BYTES), b""
        if self._protocol.names_connector:
            (length,) = struct.unpack("<H", await self._reader.readexactly(2))
            name = await self._reader.readexactly(min(length, _MAX_NAME_BYTES))
        for role in roles:
            if hmac.compare_digest(proof, self.key(role, name)):
                return role, name
        raise Refused("authentication failed: the peer has another secret")

    def key(self, purpose: bytes, name: bytes = b"") -> bytes:
        """Returns a key or proof that is valid for this connection and purpose only."""
        return hmac.digest(self._secret, self._protocol.label(purpose) + self._nonces + name, "sha256")

    async def _read_nonce(self) -> bytes:
        ours = self._protocol
        magic, version, nonce = ours.hello.unpack(await self._reader.readexactly(ours.hello.size))
        if magic != ours.magic:
            raise Refused(f"the peer does not speak the {ours.name} protocol")
        if version != ours.version:
            raise Refused(f"the peer speaks protocol version {version}, but this process speaks {ours.version}")
        return bytes(nonce)


class HandshakeLimit:
    """Bounds the number of unauthenticated connections of a listener."""

    def __init__(self) -> None:
        self._pending = 0

    @contextlib.contextmanager
    def slot(self) -> Iterator[None]:
        """Counts one handshake for the duration of the block. Raises Refused at the limit."""
        if self._pending >= _MAX_HANDSHAKES:
            raise Refused("too many unauthenticated connections")
        self._pending += 1
        try:
            yield
        finally:
            self._pending -= 1


class SecureStream:
    """A connection after its handshake."""

    def __init__(
        self,
        protocol: Protocol,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        send_key: bytes,
        receive_key: bytes,
    ) -> None:
        self._protocol, self._reader, self._writer = protocol, reader, writer
        self._send_key, self._receive_key = send_key, receive_key
        self._sent = self._received = 0
        if (raw := writer.get_extra_info("socket")) is not None:
            with contextlib.suppress(OSError):
                raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    @property
    def backlog(self) -> int:
        """The bytes that are queued for sending."""
        return self._writer.transport.get_write_buffer_size()

    def set_dscp(self, dscp: int) -> None:
        """Marks the packets of this end."""
        if (raw := self._writer.get_extra_info("socket")) is not None:
            tcp.set_dscp([raw], dscp)

    def send_frame(self, payload: bytes, *fields: int) -> None:
        """Queues a frame without blocking. Drops the connection and raises Refused if the peer has stopped reading."""
        if self.backlog > _MAX_BACKLOG:
            self.drop()
            raise Refused("the peer does not read")
        data = self._protocol.header.pack(len(payload), *fields) + payload
        self._writer.write(data + _tag(self._send_key, self._sent, data))
        self._sent += 1

    async def receive_frame(self) -> tuple[bytes, list[int]]:
        """Returns the next frame's payload and header fields. Raises one of CONNECTION_ERRORS."""
        header = await self._reader.readexactly(self._protocol.header.size)
        length, *fields = self._protocol.header.unpack(header)
        if length > self._protocol.max_payload:
            raise Refused(f"a frame of {length} bytes is too long")
        body = await self._reader.readexactly(length + _TAG_BYTES)
        payload, tag = body[:length], body[length:]
        if not hmac.compare_digest(tag, _tag(self._receive_key, self._received, header + payload)):
            raise Refused("a frame failed authentication")
        self._received += 1
        return payload, fields

    def close(self) -> None:
        """Closes the connection after the queued frames have been sent."""
        self._writer.close()

    def drop(self) -> None:
        """Closes the connection at once. `close` would wait forever for a peer that does not read."""
        self._writer.transport.abort()


def _tag(key: bytes, number: int, data: bytes) -> bytes:
    return hmac.digest(key, struct.pack("<Q", number) + data, "sha256")[:_TAG_BYTES]
