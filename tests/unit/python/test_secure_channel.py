"""The shared channel's limits and its bytes on the wire."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import hmac
from unittest.mock import Mock

import pytest

import leveller.channel
import theseus_py.agent.peers.channel
from theseus_common.secure_channel import Handshake, HandshakeLimit, Protocol, Refused, SecureStream

AGENT, LEVELLER = theseus_py.agent.peers.channel._PROTOCOL, leveller.channel._PROTOCOL


@pytest.mark.parametrize(
    ("protocol", "hello", "labels", "name", "suffix"),
    [
        (LEVELLER, b"LEVELLER\1\0", [b"leveller acceptor\0", b"leveller connector\0"], b"", b""),
        (AGENT, b"THSAGENT\2\0\0\0", [hashlib.sha256(x).digest() for x in (b"acceptor", b"connector")], b"h", b"\1\0h"),
    ],
    ids=["leveller", "agent"],
)
def test_handshake_bytes(protocol: Protocol, hello: bytes, labels: list[bytes], name: bytes, suffix: bytes) -> None:
    async def connect() -> None:
        reader, sent, theirs = asyncio.StreamReader(), [], b"n" * 32

        def accept(data: bytes) -> None:
            sent.append(data)
            reader.feed_data(hello + theirs + hmac.digest(b"secret", labels[0] + data[-32:] + theirs, "sha256"))

        await Handshake(protocol, b"secret", reader, Mock(write=accept)).connect(name=name)
        assert sent[0][:-32] == hello
        assert sent[1] == hmac.digest(b"secret", labels[1] + sent[0][-32:] + theirs + name, "sha256") + suffix

    asyncio.run(connect())


@pytest.mark.parametrize(("protocol", "fields"), [(LEVELLER, b""), (AGENT, b"\4")], ids=["leveller", "agent"])
def test_frame_bytes(protocol: Protocol, fields: bytes) -> None:
    writer = Mock(**{"transport.get_write_buffer_size.return_value": 0})
    stream = SecureStream(protocol, Mock(), writer, b"key", b"")
    data = b"\2\0\0\0" + fields + b"hi"
    for number in range(2):
        stream.send_frame(b"hi", *fields)
        writer.write.assert_called_with(data + hmac.digest(b"key", number.to_bytes(8, "little") + data, "sha256")[:16])


def test_a_peer_that_does_not_read_is_dropped() -> None:
    writer = Mock(**{"transport.get_write_buffer_size.return_value": 1 << 30})
    with pytest.raises(Refused, match="does not read"):
        SecureStream(LEVELLER, Mock(), writer, b"key", b"").send_frame(b"hi")
    writer.transport.abort.assert_called_once()
    writer.write.assert_not_called()


def test_unauthenticated_connections_are_limited() -> None:
    limit = HandshakeLimit()
    for _ in range(2):  # the slots are free again
        with contextlib.ExitStack() as pending:
            for _ in range(64):
                pending.enter_context(limit.slot())
            with pytest.raises(Refused, match="too many"), limit.slot():
                pass
