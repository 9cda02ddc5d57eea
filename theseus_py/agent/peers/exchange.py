"""Sends each monitor's latest counters (`rows`) to the leader.

Nothing is queued: while a host's previous rows are in flight, newer rows replace the waiting ones.
"""

from __future__ import annotations

import json
from typing import Any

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

    def publish(self, rows: Rows) -> None:
        """Sets this host's rows, a JSON object. The next `send` transmits them."""
        self._latest = rows

    def send(self, leader: str | None) -> None:
        """Passes the latest rows on to the leader's agent, unless the last ones are still under way."""
        if self._latest is None or leader is None:
            return
        if leader == self._host:
            self.rows[self._host] = self._latest
        elif self._channel.backlog(leader) > 0:
            return
        else:
            payload = json.dumps(self._latest).encode()
            if len(payload) <= _LONGEST_ROWS:
                self._channel.send(leader, Kind.ROWS, payload)
        self._latest = None

    def receive(self, host: str, payload: bytes) -> None:
        """Stores another agent's rows. Raises ValueError if they are malformed."""
        if len(payload) > _LONGEST_ROWS:
            raise ValueError(f"rows of {len(payload)} bytes are too long")
        try:
            rows = json.loads(payload)
        except RecursionError:
            raise ValueError("rows are nested too deeply") from None
        if not isinstance(rows, dict):
            raise ValueError("rows must be a JSON object")
        self.rows[host] = rows

    def forget(self, host: str) -> None:
        """Drops the rows of a host that cannot be reached."""
        self.rows.pop(host, None)
