"""The near end of a check: first the marks, then each level against a load at the level below."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Sequence
from itertools import pairwise

import msgspec

from leveller.channel import Channel
from leveller.check.host import busy_seconds
from leveller.check.load import loaded
from leveller.check.messages import BEGIN, Arrivals, Offer
from leveller.check.probes import ProbeSender
from leveller.check.verdict import Finding, judge_marks, judge_order

__all__ = ["measure"]

_PAIRS = 50
_IDLE_ROUNDS = 5
_GAP_SECONDS = 0.015
#: For a queue to fill, or to drain.
_SETTLE_SECONDS = 0.25
#: At this share of its speed a NIC's own ring holds a queue, which the send times do not show.
_FULL = 0.85


async def measure(channel: Channel, dscps: Sequence[int]) -> list[Finding]:
    """Checks the rising marks `dscps`. Raises one of CONNECTION_ERRORS, or msgspec.DecodeError."""
    channel.send_frame(BEGIN)
    offer = msgspec.msgpack.decode((await channel.receive_frame())[0], type=Offer)
    family = socket.AF_INET6 if ":" in channel.peer else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        probes = ProbeSender(sock, (channel.peer, offer.probe_port), offer.token)
        sent = await _rounds(probes, _IDLE_ROUNDS, *dscps)
        await asyncio.sleep(_SETTLE_SECONDS)
        arrivals = await _arrivals(channel)
        findings = [judge_marks([probes.result(number, arrivals) for each in sent for number in each])]
        if findings[0].verdict != "yes":
            return findings
        for low, high in pairwise(dscps):
            # Measured anew for each level, because the two clocks drift apart.
            idle = await _rounds(probes, _IDLE_ROUNDS, high)
            async with loaded(family, (channel.peer, offer.load_port), low):
                await asyncio.sleep(_SETTLE_SECONDS)
                before, began = busy_seconds(), time.monotonic()
                sent = await _rounds(probes, _PAIRS, low, high)
                limit = _FULL * (time.monotonic() - began)
                full = any(busy - before.get(nic, busy) > limit for nic, busy in busy_seconds().items())
            await asyncio.sleep(_SETTLE_SECONDS)
            idle += await _rounds(probes, _IDLE_ROUNDS, high)
            arrivals = await _arrivals(channel)
            pairs = [(probes.result(first, arrivals), probes.result(second, arrivals)) for first, second in sent]
            findings.append(judge_order(pairs, [probes.result(number, arrivals) for (number,) in idle], full))
    return findings


async def _rounds(probes: ProbeSender, count: int, *dscps: int) -> list[list[int]]:
    sent = []
    for _ in range(count):
        sent.append(probes.send(*dscps))
        await asyncio.sleep(_GAP_SECONDS)
    return sent


async def _arrivals(channel: Channel) -> Arrivals:
    channel.send_frame(b"")
    return msgspec.msgpack.decode((await channel.receive_frame())[0], type=Arrivals)
