"""Every decoder takes garbage, cut and oversized input: it returns a value or raises the error that it documents."""

from __future__ import annotations

import asyncio
import errno
import struct
from collections.abc import Callable
from contextlib import suppress
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sampling import sized

from leveller import channel, wire
from leveller.core.model import FiveTuple
from leveller.enforce import nfnetlink
from leveller.jobs import pairs, sockets, theseus
from leveller.probe import packets
from leveller.tracker import LineParser
from theseus_common import step_reports

seeded = settings(derandomize=True, deadline=None, max_examples=sized(150, 30), database=None)
GID = bytes(10) + b"\xff\xff\x0a\0\0\x01"
FLOW = wire.FlowReport("tcp", "10.0.0.1", 1, "10.0.0.2", 2, ("a>b",))
REPORT = wire.encode(wire.Report(1, 2, [wire.JobReport("job", 3, 4.0, 0.5, flows=[FLOW], user="al")]))
PROBE = packets.build(FiveTuple("tcp", "fd00::1", 1, "fd00::2", 2), 2, 7)


@st.composite
def damaged(draw: st.DrawFn, sound: bytes) -> bytes:
    """Garbage; or `sound` with some stretches overwritten, perhaps by the largest numbers, and then cut or extended."""
    if draw(st.integers(0, 5)) == 0:
        return draw(st.binary(max_size=200))
    data = bytearray(sound)
    for at, patch in draw(
        st.lists(st.tuples(st.integers(0, len(sound)), st.binary(max_size=4) | st.just(b"\xff" * 4)), max_size=3)
    ):
        data[at : at + len(patch)] = patch
    return bytes(data[: draw(st.none() | st.integers(0, len(data)))]) + draw(
        st.sampled_from([b"", b"", b"\xff" * 70000])
    )


def frame(kind: int, payload: bytes) -> bytes:
    return struct.pack("<II", len(payload), kind) + payload


DECODERS: dict[str, tuple[Callable[[bytes], object], bytes, tuple[type[Exception], ...]]] = {
    "report": (wire.decode, REPORT, (wire.BadMessage,)),
    "levels": (wire.decode, wire.encode(wire.Levels(1, 6, [0, 5], ["job"])), (wire.BadMessage,)),
    "greeting": (theseus.parse_hello, step_reports._hello("job")[8:], (theseus.BadFrame,)),
    "connections": (theseus.parse_connections, struct.pack("<I", 1) + GID * 2 + bytes(4), (theseus.BadFrame,)),
    "icmpv6": (lambda data: packets.read_answer_v6(data, "fd00::9"), b"\x03" + bytes(7) + PROBE, ()),
    "sockets": (
        sockets.parse_dump,
        struct.pack("=IHHII", 88, 20, 0, 0, 0) + b"\x02\x01" + bytes(70),
        (ValueError, OSError),
    ),
    "nf_tables": (
        lambda data: list(nfnetlink.parse(data)),
        nfnetlink.encode(nfnetlink.Message(1, 2, 0, b""), 1),
        (ValueError,),
    ),
    "log": (lambda data: LineParser().feed(data, 0.0), b'{"log":"[rank0]:Epoch 1: 5%|# | 1/20 [00:01, 1it/s]"}\n', ()),
}


@pytest.mark.parametrize("name", DECODERS)
@seeded
@given(data=st.data())
def test_damaged_input_is_decoded_or_refused(name: str, data: st.DataObject) -> None:
    decoder, sound, refusals = DECODERS[name]
    assert decoder(sound)
    with suppress(*refusals):
        decoder(data.draw(damaged(sound)))


@pytest.mark.parametrize(
    "value",
    # From 3.14 on, Python limits recursion in C by the stack's size, so the first must be deeper than any stack.
    [b"\x91" * 10_000_000 + b"\0", b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff"],
    ids=["deep", "long array", "long bytes"],
)
def test_deep_and_oversized_values_in_an_unknown_field_are_refused(value: bytes) -> None:
    with pytest.raises(wire.BadMessage):
        wire.decode(b"\x83\xa4type\xa3ask\xa5round\x01\xa1x" + value)


def stream_of(data: bytes) -> asyncio.StreamReader:
    reader = asyncio.StreamReader()
    reader.feed_data(data)
    reader.feed_eof()
    return reader


def writer() -> Mock:
    made = Mock()
    made.transport.get_write_buffer_size.return_value = 0
    made.get_extra_info.return_value.getsockopt.return_value = struct.pack("iII", 1, 0, 0)
    return made


@seeded
@given(st.data())
def test_a_channel_delivers_only_what_was_sent(data: st.DataObject) -> None:
    sent = writer()
    channel.Channel(Mock(), sent, b"key", b"").send(wire.decode(REPORT))
    received = data.draw(damaged(sent.write.call_args[0][0]))

    async def receive() -> None:
        with suppress(channel.Refused, asyncio.IncompleteReadError):
            assert await channel.Channel(stream_of(received), writer(), b"", b"key").receive() == wire.decode(REPORT)

    asyncio.run(receive())


PAIR = frame(pairs.HELLO, struct.pack("<I", 1)) + frame(
    pairs.PAIR, struct.pack("<16sI16sIIIII", GID, 5, GID, 6, 1, 0, 0, 0)
)
STREAMS = [
    step_reports._hello("job") + frame(theseus.STEP, bytes(16)) + frame(theseus.CONNECTIONS, bytes(4)),
    PAIR + frame(pairs.MARKED, struct.pack("<16sIII", GID, 5, 4, errno.EPROTO)) + frame(pairs.PEER, bytes(60)),
    PAIR + frame(pairs.MARKED, struct.pack("<16sIII", GID, 5, 4, 2**32 - 1)),
]


@pytest.mark.parametrize("sound", STREAMS, ids=["steps", "queue pairs", "absurd errno"])
@seeded
@given(data=st.data())
def test_a_local_process_cannot_break_the_agent(sound: bytes, data: st.DataObject) -> None:
    received = data.draw(damaged(sound))

    async def serve() -> None:
        queue_pairs: pairs.QueuePairs = pairs.QueuePairs(
            lambda: queue_pairs.apply(dict.fromkeys(queue_pairs.flows, 0)) and None, lambda *_: None
        )
        jobs = theseus.TheseusJobs(lambda *_: None, queue_pairs)
        await jobs._serve(stream_of(received), writer())
        assert not jobs.processes and not queue_pairs.flows

    asyncio.run(serve())
