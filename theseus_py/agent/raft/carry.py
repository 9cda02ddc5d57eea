"""Carries the users' attributes and schedules over to the new log of a job whose hosts have changed.

Every agent of the old log proposes them. A record's ticket is its hash, so each counts once. The monitor's records stay
behind: they number the old hosts, and the monitor publishes them anew.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections import deque
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from theseus_py import _core
from theseus_py.agent.peers.bodies import Bodies
from theseus_py.agent.raft.job import TICKET_BYTES, JobState
from theseus_py.agent.raft.proposals import ANSWER_SECONDS, Proposals
from theseus_py.errors import TheseusError, Timeout
from theseus_py.record import HEALING_PREFIX

__all__ = ["Carry"]

_FIELDS_OF_ATTRIBUTE = ("hook", "length", "initial", "source", "first", "second")


class Carry:
    """The records that are still to be carried over.

    `left_behind` has the monitor's attributes. `warn(text)` is called for a record that is lost.
    """

    def __init__(
        self,
        log: JobState,
        proposals: Proposals,
        bodies: Bodies,
        left_behind: Collection[str],
        warn: Callable[[str], None],
    ) -> None:
        self._left_behind = left_behind
        self._sourceless: list[bytes] = []  # hooks on the monitor's attributes, until it has defined these again
        self._log, self._proposals, self._bodies, self._warn = log, proposals, bodies, warn
        self._records: deque[bytes] = deque()
        self._due, self._done = asyncio.Event(), asyncio.Event()
        self._done.set()

    def add(self, context: _core.ContextLog | None) -> None:
        """Takes the state of an old log."""
        records = [] if context is None else [each for each in context.restate() if not self._is_monitors(each)]
        hooks = [each for each in records if _core.decode_record(each).get("source") in self._left_behind]
        self._sourceless += hooks
        self._queue([each for each in records if each not in hooks])

    def _is_monitors(self, record: bytes) -> bool:
        fields = _core.decode_record(record)
        if fields["kind"] == "schedule":
            return bool(fields["name"].startswith(HEALING_PREFIX))
        return fields["name"] in self._left_behind

    def on_attribute(self, name: str) -> None:
        """Call it when the log defines an attribute."""
        hooks = [each for each in self._sourceless if _core.decode_record(each)["source"] == name]
        self._sourceless = [each for each in self._sourceless if each not in hooks]
        self._queue(hooks)

    def _queue(self, records: list[bytes]) -> None:
        # These come first: the records that are waiting may need those that the old log has taken already.
        self._records.extendleft(reversed(records))
        if self._records:
            self._done.clear()
            self._due.set()

    def add_file(self, reader: _core.SharedLogReader, plans: Path) -> None:
        """Takes the state of the log that a rank has read under another job name, and copies its plans."""
        context = _core.ContextLog(reader.log_id, reader.first)
        with contextlib.suppress(TheseusError):
            while (record := reader.next()) is not None:
                context.apply(record)
        for each in context.schedules():
            if each["removed"] or each["algorithm"] or self._bodies.has(each["plan_hash"]):
                continue
            try:
                self._bodies.store(each["plan_hash"], (plans / self._bodies.path(each["plan_hash"]).name).read_bytes())
            except (OSError, TheseusError):
                self._warn(f"the plan of schedule '{each['name']}' was lost when two jobs merged; publish it again")
        self.add(context)

    def clear(self) -> None:
        self._records.clear()
        self._sourceless.clear()

    async def finished(self) -> None:
        """Waits a while for the old records, on which new ones may depend."""
        if not self._done.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._done.wait(), ANSWER_SECONDS)

    async def run(self) -> None:
        """Proposes records as they are added, in order. Runs until it is cancelled."""
        while True:
            await self._due.wait()
            while self._records:
                record = self._records[0]
                code, sentence = await self._proposals.agree(hashlib.sha256(record).digest()[:TICKET_BYTES], record)
                if code == Timeout.code or not self._records or self._records[0] is not record:
                    continue
                self._records.popleft()
                fields = _core.decode_record(record)
                if code != 0 and not self._is_in_log(fields):
                    self._warn(f"{fields['kind']} '{fields['name']}' was lost when two logs merged: {sentence}")
            self._due.clear()
            self._done.set()

    def _is_in_log(self, fields: dict[str, Any]) -> bool:
        """Whether a refused record is redundant. An update is refused if the log has a later version."""
        context = self._log.context
        if context is None or fields["kind"] == "update":
            return True
        if fields["kind"] == "attribute":
            known = context.find_attribute(fields["name"])
            return known is not None and all(known[key] == fields[key] for key in _FIELDS_OF_ATTRIBUTE)
        return any(fields.items() <= each.items() for each in context.schedules())
