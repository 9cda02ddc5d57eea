"""Frames on local sockets, little-endian: u32 payload length, u32 type, payload. `text` is a u32 length and bytes."""

from __future__ import annotations

import socket
import struct
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio

__all__ = ["HEADER", "BadFrame", "Packer", "Unpacker", "frame", "parse_header", "peer_credentials", "read_frame"]

HEADER = struct.Struct("<II")
_CREDENTIALS = struct.Struct("iII")  # struct ucred


class BadFrame(Exception):
    """The peer sent a malformed frame. The connection must be closed."""


def frame(kind: int, payload: bytes) -> bytes:
    """Returns the bytes of a frame."""
    return HEADER.pack(len(payload), kind) + payload


def parse_header(data: bytes | bytearray, limit: int) -> tuple[int, int]:
    """Returns the type and payload length of the frame at the start of `data`. Raises BadFrame above `limit`."""
    length, kind = HEADER.unpack_from(data)
    if length > limit:
        raise BadFrame(f"a frame of {length} bytes is too long: the limit is {limit}")
    return kind, length


async def read_frame(reader: asyncio.StreamReader, limit: int) -> tuple[int, bytes]:
    """Returns the type and payload of the next frame. Raises BadFrame, or asyncio.IncompleteReadError at the end."""
    kind, length = parse_header(await reader.readexactly(HEADER.size), limit)
    return kind, await reader.readexactly(length)


def peer_credentials(connection: socket.socket) -> tuple[int, int]:
    """Returns the pid (0 if outside this pid namespace) and the uid of a Unix socket's peer."""
    pid, uid, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return pid, uid


class Packer:
    """Writes a payload."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []

    def u32(self, value: int) -> Packer:
        self._parts.append(struct.pack("<I", value))
        return self

    def u64(self, value: int) -> Packer:
        self._parts.append(struct.pack("<Q", value))
        return self

    def text(self, value: str | bytes) -> Packer:
        data = value.encode() if isinstance(value, str) else value
        self.u32(len(data))
        self._parts.append(data)
        return self

    def take(self) -> bytes:
        return b"".join(self._parts)


class Unpacker:
    """Reads an untrusted payload. Raises BadFrame if it is malformed."""

    def __init__(self, payload: bytes) -> None:
        self._rest = memoryview(payload)

    def _take(self, size: int) -> memoryview:
        if size > len(self._rest):
            raise BadFrame("the payload is truncated")
        taken, self._rest = self._rest[:size], self._rest[size:]
        return taken

    def u32(self) -> int:
        return int(struct.unpack("<I", self._take(4))[0])

    def u64(self) -> int:
        return int(struct.unpack("<Q", self._take(8))[0])

    def raw(self) -> bytes:
        return bytes(self._take(self.u32()))

    def text(self) -> str:
        try:
            return self.raw().decode()
        except UnicodeDecodeError:
            raise BadFrame("a text field is not valid UTF-8") from None

    @property
    def at_end(self) -> bool:
        return len(self._rest) == 0

    def end(self) -> None:
        if not self.at_end:
            raise BadFrame("the payload has trailing bytes")
