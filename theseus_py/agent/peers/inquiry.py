"""Asks every agent of the job for a report, on demand. It needs no leader and no quorum.

An agent that does not vote is connected only to those that do, so one of them passes its frames on.

ASK    u64 ticket, text asking host, text asked host
REPLY  the same, and the report
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Iterable

from theseus_common.frames import BadFrame, Packer, Unpacker
from theseus_py.agent.peers.channel import LONGEST_FRAME, Channel, Kind

__all__ = ["Inquiry"]

_ROUND_SECONDS = 0.5
_ROUNDS = 3  # each over another agent, since the one that passes frames on may be the one that is stopped


class Inquiry:
    """One agent's end. `report()` returns its own report."""

    def __init__(self, host: str, channel: Channel, report: Callable[[], bytes]) -> None:
        self._host = host
        self._channel = channel
        self._report = report
        self._open: dict[int, Callable[[str, bytes], None]] = {}

    async def ask(self, hosts: Iterable[str]) -> dict[str, bytes]:
        """Returns the reports of this host and of those of `hosts` that answer in time."""
        reports = {self._host: self._report()}
        awaited = set(hosts) - {self._host}
        complete = asyncio.Event()

        def take(host: str, report: bytes) -> None:
            if host in awaited:
                awaited.remove(host)
                reports[host] = report
            if not awaited:
                complete.set()

        ticket = secrets.randbits(64)
        self._open[ticket] = take
        try:
            for turn in range(_ROUNDS):
                connected = self._channel.connected
                if not awaited:
                    break
                for host in list(awaited) if connected else []:
                    over = host if host in connected else connected[turn % len(connected)]
                    self._channel.send(over, Kind.ASK, Packer().u64(ticket).text(self._host).text(host).take())
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(complete.wait(), _ROUND_SECONDS)
        finally:
            del self._open[ticket]
        return reports

    def on_frame(self, sender: str, kind: int, payload: bytes) -> None:
        """Handles an ASK or a REPLY. Raises ValueError if it is malformed."""
        try:
            reader = Unpacker(payload)
            ticket, asking, asked = reader.u64(), reader.text(), reader.text()
            report = reader.raw() if kind == Kind.REPLY else b""
            reader.end()
        except BadFrame as error:
            raise ValueError(str(error)) from None
        origin, target = (asking, asked) if kind == Kind.ASK else (asked, asking)
        if target != self._host:
            if sender == origin:  # one hop at most
                self._channel.send(target, kind, payload)
        elif kind == Kind.ASK:
            reply = payload + Packer().text(self._report()).take()
            if len(reply) <= LONGEST_FRAME:
                self._channel.send(sender, Kind.REPLY, reply)
        elif ticket in self._open:
            self._open[ticket](asked, report)
