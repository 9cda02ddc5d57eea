"""Sends each monitor's latest report to the leader, and the leader's directives to the other agents.

Nothing is queued: while a host's previous report is in flight, a newer one replaces the one that waits. The monitors
encode and decode both (monitors/messages.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from theseus_py.agent.peers.channel import Channel, Kind

__all__ = ["Exchange"]

_LONGEST_REPORT = 1 << 20


class Exchange:
    """One agent's end of the exchange. On the leader, `reports` holds the latest report of every host."""

    def __init__(self, host: str, channel: Channel) -> None:
        self._host = host
        self._channel = channel
        self.reports: dict[str, bytes] = {}
        self._latest: bytes | None = None
        self.on_directive: Callable[[str, bytes], None] = lambda host, directive: None

    def publish(self, report: bytes) -> None:
        """Sets this host's report. The next `send` transmits it."""
        self._latest = report

    def send(self, leader: str | None) -> None:
        """Passes the latest report on to the leader's agent, unless the last one is still under way."""
        if self._latest is None or leader is None:
            return
        if leader == self._host:
            self.reports[self._host] = self._latest
        elif self._channel.backlog(leader) > 0:
            return
        elif len(self._latest) <= _LONGEST_REPORT:
            self._channel.send(leader, Kind.ROWS, self._latest)
        self._latest = None

    def receive(self, host: str, report: bytes) -> None:
        """Stores another agent's report. Raises ValueError if it is too long."""
        if len(report) > _LONGEST_REPORT:
            raise ValueError(f"a report of {len(report)} bytes is too long")
        self.reports[host] = report

    def take(self) -> dict[str, bytes]:
        """Returns the reports that came since the last call, by host."""
        reports, self.reports = self.reports, {}
        return reports

    def direct(self, hosts: Iterable[str], directive: bytes) -> None:
        """Sends a directive to those of `hosts` that are connected, which may include this one."""
        for host in hosts:
            if host == self._host:
                self.on_directive(host, directive)
            else:
                self._channel.send(host, Kind.DIRECTIVE, directive)

    def forget(self, host: str) -> None:
        """Drops the report of a host that cannot be reached."""
        self.reports.pop(host, None)
