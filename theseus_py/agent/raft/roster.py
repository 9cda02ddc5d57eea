"""What an agent has heard of its job's members, from its ranks and from other agents. Does no I/O."""

from __future__ import annotations

import logging
from collections.abc import Hashable, Iterable
from dataclasses import replace

from theseus_py.agent.raft.census import Census
from theseus_py.agent.raft.members import Members

__all__ = ["Roster"]

_log = logging.getLogger(__name__)


class Roster:
    """`merged` has all that the agent of `host` has heard; its Raft group follows.

    `is_replaced`: a list has taken the place of that of another job of the same name, whose log means nothing now.
    `left_by`: the hosts that have last said that they go on without this one, unless it has returned since.
    """

    def __init__(self, host: str) -> None:
        self._host = host
        self.merged: Members | None = None
        self.is_replaced = False
        self.left_by: frozenset[str] = frozenset()
        self._census = Census()
        self._is_left_behind = False  # by hosts that go on, so that this one needs a new group even while it is idle
        self._sources: set[Hashable] = set()  # processes that are known to be of the merged list's job

    @property
    def is_vouched_for(self) -> bool:
        """Whether a living process is known to be of the merged list's job."""
        return bool(self._sources)

    def hear_rank(self, process: Hashable, heard: Members, address: str) -> bool:
        """As `hear`, for a local process. Its list replaces that of a job whose processes are all gone.

        If the list says that this host has left, the process proves otherwise, and the host comes back.
        """
        if self._host not in heard.hosts | heard.gone:
            return self.hear(heard, address)
        if not self._sources and self.merged is not None and self.merged.secret != heard.secret:
            self.merged, self.is_replaced = None, True
        self._sources.add(process)
        return self._merge(heard, address)

    def hear(self, heard: Members, address: str) -> bool:
        """Merges a list, and returns whether that has changed `merged`. `address` is this agent's."""
        if self._host in heard.gone and heard.census:
            if self.merged is None or self._life_in(heard) > self._life_in(self.merged):  # else it has returned since
                self._is_left_behind, self.left_by = True, heard.hosts
            return False
        if self._host not in heard.hosts:
            _log.warning("ignoring a member list that does not include this host")
            return False
        # Agents stay connected for a while after their communicators have ended, so their counts prove nothing.
        return self._merge(replace(heard, census=0, counted=frozenset()), address)

    def resume(self, kept: Members) -> None:
        """Takes the list of an earlier agent. Any of its hosts may have left since."""
        self.merged, self._census.connected = kept, kept.hosts

    def count(self, now: float, connected: frozenset[str], *, is_calling: bool) -> bool:
        """Takes a step of the census, and returns whether that has changed `merged`. Call it regularly."""
        before = self.merged
        if before is not None:
            connected |= {self._host} if connected else set()
            self.merged = self._census.step(now, before, connected, is_calling=is_calling or self._is_left_behind)
            self._is_left_behind &= self.merged.hosts == before.hosts and not before.hosts <= connected
        return self.merged is not before

    def _life_in(self, members: Members) -> int:
        return dict(members.lives).get(self._host, 0)

    def _merge(self, heard: Members, address: str) -> bool:
        before = self.merged
        self.merged = (heard if before is None else before.merge(heard)).with_address(self._host, address)
        if before is None or self._life_in(self.merged) != self._life_in(before):
            self._is_left_behind, self.left_by = False, frozenset()
        return self.merged != before

    def forget(self, process: Hashable, running: Iterable[Hashable]) -> None:
        """Call it when a process has ended. `running`: those that are in a communicator."""
        if process in self._sources:
            # Only a host's first rank of a communicator sends lists, but the job goes on with the others.
            self._sources.update(running)
            self._sources.discard(process)
