"""The controller's connections and polling rounds. state.py makes the decisions."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time

from leveller.channel import Channel, Refused, serve
from leveller.controller.state import ControllerState
from leveller.wire import SILENCE, VERSION, Answer, Ask, Hello, Marked, Message, Query, Report

__all__ = ["ControllerServer"]

#: How long a round waits for agents. A late agent's previous report is used.
_ROUND_TIMEOUT = 0.1
_SHORTEST_ROUND = 0.02
#: By default, polls are this share of the shortest step apart, within bounds in seconds.
_SHARE_OF_STEP, _SHORTEST_POLL, _LONGEST_POLL = 0.25, 0.1, 1.0
#: A large cluster's rounds are slow, and must leave the controller time for its connections.
_IDLE_PER_ROUND = 4
#: For a hello or a query. A command that watches connects anew for each query.
_REQUEST_SECONDS = 30.0


async def _receive_request(channel: Channel) -> Message:
    timer = asyncio.get_running_loop().call_later(_REQUEST_SECONDS, channel.drop)
    try:
        return await channel.receive()
    finally:
        timer.cancel()


class ControllerServer:
    """Polls all agents every `period` seconds, or at once when flows change, and pushes changed levels.

    With None, the period follows the jobs' steps. The policy itself may rank more rarely (leveller.core.lazy).
    """

    def __init__(self, state: ControllerState, secret: bytes, period: float | None = None) -> None:
        self.state = state
        self._secret = secret
        self._period = period
        self._channels: dict[str, Channel] = {}
        self._server: asyncio.Server | None = None
        self._awaited: set[str] = set()
        self._answered = asyncio.Event()
        self._hurry = asyncio.Event()
        self.round_seconds = 0.0
        self._serving: set[asyncio.Future[None]] = set()

    async def listen(self, host: str | None, port: int) -> int:
        """Starts listening and returns the port. Raises OSError if it is in use."""
        self._server = await serve(host, port, self._secret, self._serve)
        return int(self._server.sockets[0].getsockname()[1])

    async def run(self) -> None:
        """Runs rounds until cancelled."""
        while True:
            await self.round()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._hurry.wait(), self._pause())
            self._hurry.clear()
            await asyncio.sleep(_SHORTEST_ROUND)

    def _pause(self) -> float:
        suited = min(_LONGEST_POLL, max(_SHORTEST_POLL, _SHARE_OF_STEP * self.state.period))
        return self._period or max(suited, min(_IDLE_PER_ROUND * self.round_seconds, SILENCE / 6))

    async def round(self) -> None:
        """Asks, waits for the answers, ranks, pushes."""
        started = time.monotonic()
        for host, channel in self._channels.items():
            if started - self.state.hosts[host].heard > SILENCE:
                channel.drop()  # its reader will see end of file
        self._awaited = set(self._channels)
        self._answered.clear()
        for host, channel in list(self._channels.items()):
            self._send(host, channel, Ask(self.state.rounds + 1))
        if self._awaited:
            timer = asyncio.get_running_loop().call_later(_ROUND_TIMEOUT, self._answered.set)
            await self._answered.wait()
            timer.cancel()
        for host, levels in self.state.rank(time.monotonic()).items():
            if host in self._channels:
                self._send(host, self._channels[host], levels)
        self.round_seconds = time.monotonic() - started

    async def close(self) -> None:
        """Closes all connections. Agents keep their levels."""
        if self._server is not None:
            self._server.close()
        for channel in self._channels.values():
            channel.close()
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)

    def _send(self, host: str, channel: Channel, message: Message) -> None:
        try:
            channel.send(message)
        except (OSError, Refused):
            channel.drop()  # its reader will see end of file
            self._awaited.discard(host)

    async def _serve(self, channel: Channel) -> None:
        serving = asyncio.ensure_future(self._serve_one(channel))
        self._serving.add(serving)
        try:
            await serving
        except asyncio.CancelledError:
            serving.cancel()  # the controller closes
        finally:
            self._serving.discard(serving)

    async def _serve_one(self, channel: Channel) -> None:
        hello = await _receive_request(channel)
        if not isinstance(hello, Hello) or hello.version != VERSION:
            raise Refused("the first message is not a Hello")
        if not hello.host:
            return await self._serve_command(channel)
        before = self._channels.get(hello.host)
        if before is not None:
            before.drop()
        self._channels[hello.host] = channel
        self.state.join(hello.host, time.monotonic())
        self._hurry.set()
        try:
            while True:
                self._take(hello.host, await channel.receive())
        finally:
            if self._channels.get(hello.host) is channel:
                del self._channels[hello.host]
                self.state.gone(hello.host)
                self._hurry.set()

    def _take(self, host: str, message: Message) -> None:
        if isinstance(message, Report):
            if self.state.report(host, message, time.monotonic()) and message.round == 0:
                self._hurry.set()
            self._awaited.discard(host)
            if not self._awaited:
                self._answered.set()
        elif isinstance(message, Marked):
            self.state.marked(host, message)
        else:
            raise Refused("unexpected message from an agent")

    async def _serve_command(self, channel: Channel) -> None:
        while True:
            query = await _receive_request(channel)
            if not isinstance(query, Query):
                raise Refused("unexpected message from a command")
            if query.subject in ("suspend", "resume"):
                self.state.suspend(time.monotonic(), is_suspended=query.subject == "suspend")
                self._hurry.set()
            if query.subject != "explain":
                body: object = {**self.state.status(time.monotonic()), "round_seconds": self.round_seconds}
            else:
                try:
                    body = self.state.explain(query.job)
                except KeyError:
                    known = ", ".join(sorted(job["job"] for job in self.state.status(0.0)["jobs"])) or "none"  # type: ignore[attr-defined]
                    body = {"error": f"there is no job {query.job}; there are: {known}"}
            channel.send(Answer(json.dumps(body).encode()))
