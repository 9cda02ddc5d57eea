"""Finds the hosts that no living communicator connects to this one any more, however they went. Does no I/O.

A host that has lost its last communicator with another begins a *census*. That is part of the member list, which
travels only over living communicators and needs no quorum. Each agent that hears of it counts the hosts of its own
communicators. When the count has stopped growing, the hosts that it lacks have left.

Only a host whose ranks go on making calls takes these steps. So a job that ends or hangs stays together, for its record
and its diagnosis.
"""

from __future__ import annotations

from dataclasses import replace

from theseus_py.agent.raft.members import Members
from theseus_py.agent.raft.replica import slowness_of

__all__ = ["Census"]

_GOING_ON_SECONDS = 2.5  # calls that show so long after a loss were made after it
_SETTLING_SECONDS = 4.0  # the count grows about once a second while it is under way


class Census:
    """One agent's part. Times are on a monotonic clock."""

    def __init__(self) -> None:
        self.connected: frozenset[str] = frozenset()  # at any time since its last census
        self._lost_at: float | None = None
        self._count: object = None
        self._counted_at = 0.0

    def step(self, now: float, members: Members, connected: frozenset[str], *, is_calling: bool) -> Members:
        """Returns the list that is to replace `members`. `connected` has the hosts of this host's communicators."""
        self.connected = (self.connected & members.hosts) | connected
        goes_on = is_calling and bool(connected)
        if self.connected == connected:
            self._lost_at = None
        elif self._lost_at is None:
            self._lost_at = now
        elif goes_on and now >= self._lost_at + _GOING_ON_SECONDS:
            self.connected, self._lost_at = connected, None
            members = replace(members, census=members.census + 1, counted=connected)
        if not members.census:
            return members
        if not connected <= members.counted:
            members = replace(members, counted=members.counted | connected)
        missing = members.hosts - members.counted
        if self._count != (count := (members.census, missing, connected)):
            self._count, self._counted_at = count, now
        has_settled = now >= self._counted_at + _SETTLING_SECONDS * slowness_of(len(members.rows))
        return members.without(missing) if missing and goes_on and has_settled else members
