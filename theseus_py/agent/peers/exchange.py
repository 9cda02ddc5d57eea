"""Sends each monitor's latest report (`rows`) to the leader, and the leader's directives to the other agents.

Nothing is queued: while a host's previous rows are in flight, newer rows replace the waiting ones, key by key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from theseus_py.agent.peers.channel import Channel, Kind

__all__ = ["Exchange", "Rows"]

Rows = dict[str, Any]
_LONGEST_ROWS = 1 << 20


class Exchange:
    """One agent's end of the exchange. On the leader, `rows` holds the latest rows of every host."""

    def __init__(self, host: str, channel: Channel) -> None:
        self._host = host
        self._channel = channel
        self.rows: dict[str, Rows] = {}
        self._latest: Rows | None = None
        self.on_directive: Callable[[str, Rows], None] = lambda host, directive: None

    def publish(self, rows: Rows) -> None:
        """Sets this host's rows, a JSON object. The next `send` transmits them."""
        self._latest = (self._latest or {}) | rows

    def send(self, leader: str | None) -> None:
        """Passes the latest rows on to the leader's agent, unless the last ones are still under way."""
        if self._latest is None or leader is None:
            return
        if leader == self._host:
            self.rows[self._host] = self.rows.get(self._host, {}) | self._latest
        elif self._channel.backlog(leader) > 0:
            return
        else:
            payload = msgspec.json.encode(self._latest)
            if len(payload) <= _LONGEST_ROWS:
                self._channel.send(leader, Kind.ROWS, payload)
        self._latest = None

    def receive(self, host: str, payload: bytes) -> None:
        """Stores another agent's rows. Raises ValueError if they are malformed."""
        self.rows[host] = self.rows.get(host, {}) | _decode(payload)

    def take(self) -> dict[str, Rows]:
        """Returns the rows that came since the last call, by host."""
        rows, self.rows = self.rows, {}
        return rows

    def direct(self, hosts: Iterable[str], directive: Rows) -> None:
        """Sends a JSON object to those of `hosts` that are connected, which may include this one."""
        payload = msgspec.json.encode(directive)
        for host in hosts:
            if host == self._host:
                self.on_directive(host, directive)
            else:
                self._channel.send(host, Kind.DIRECTIVE, payload)

    def receive_directive(self, host: str, payload: bytes) -> None:
        """Passes another agent's directive to `on_directive`. Raises ValueError if it is malformed."""
        self.on_directive(host, _decode(payload))

    def forget(self, host: str) -> None:
        """Drops the rows of a host that cannot be reached."""
        self.rows.pop(host, None)


def _decode(payload: bytes) -> Rows:
    if len(payload) > _LONGEST_ROWS:
        raise ValueError(f"rows of {len(payload)} bytes are too long")
    try:
        rows = msgspec.json.decode(payload)
    except (RecursionError, msgspec.DecodeError) as error:
        raise ValueError(f"rows are no valid JSON: {error}") from None
    if not isinstance(rows, dict):
        raise ValueError("rows must be a JSON object")
    return rows
