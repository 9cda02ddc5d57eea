"""Brings a job's log back after its journal was lost, from the copy that the ranks still read."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable

from theseus_py import _core
from theseus_py.agent.raft.job import JobState, beginning, restored
from theseus_py.agent.raft.replica import Replica
from theseus_py.errors import TheseusError

__all__ = ["Recovery"]


class Recovery:
    """Begins the log. If the ranks already have one, it is restored, because they would not follow another."""

    def __init__(self) -> None:
        self._log_id = 0
        self._first = 0
        self._records: list[bytes] = []
        self._proposed_by: tuple[Replica, int] | None = None

    def keep(self, open_log: Callable[[], _core.SharedLogReader]) -> None:
        """Reads a copy of the log, unless one is known. Of a damaged copy, the intact prefix is used."""
        if self._log_id:
            return
        with contextlib.suppress(TheseusError):
            reader = open_log()
            self._log_id, self._first = reader.log_id, reader.first
            while (record := reader.next()) is not None:
                self._records.append(record)

    def propose(self, replica: Replica, log: JobState) -> None:
        """Proposes what the log lacks. For a leader that has caught up, at each tick; a repeated entry is ignored."""
        if log.log_id == 0 or (log.log_id == self._log_id and log.first < self._first >= log.position):
            replica.propose(beginning(self._log_id or secrets.randbits(64) | 1, self._first), lambda _: None)
        end = self._first + len(self._records)
        lacks = log.log_id in (0, self._log_id) and log.position < end
        if lacks and self._proposed_by != (replica, replica.term):
            self._proposed_by = (replica, replica.term)
            for index in range(max(log.position, self._first), end):
                replica.propose(restored(self._log_id, index, self._records[index - self._first]), lambda _: None)
