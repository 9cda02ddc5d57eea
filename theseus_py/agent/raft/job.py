"""Applies committed Raft entries to the job log and writes it where the ranks read it.

An entry is a type byte and a body:

    B  a log id, and optionally a first position. The first one begins the log. A later one is ignored, unless it
       continues the same log at a position that this one has not passed.
    R  a ticket and a record.
    S  a log id, an index and a record, which is restored if the log ends at that index.
    C  nothing. It compacts the log: a new segment begins at the current position, with records that restate the
       attributes and the schedules that still exist (csrc/context/log.h). Ranks get it as a new file.
    P  a snapshot, which takes the place of all entries up to a C in the journal.

All agents apply the same entries to the same log, so they reject the same ones. A rejected record leaves only its
ticket's result. A ticket that is proposed again because its result was lost counts once.
"""

from __future__ import annotations

import contextlib
import struct
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import msgspec

from theseus_py import _core
from theseus_py.errors import InvalidUsage, SystemError_, TheseusError

__all__ = ["COMPACTION", "TICKET_BYTES", "JobState", "Outcome", "beginning", "entry_of", "restored"]

TICKET_BYTES = 16
_PLACE = struct.Struct("<QQ")
Outcome = tuple[int, str]  # code (csrc/base/result.h), sentence
COMPACTION = b"C"
_OUTCOMES_KEPT = 4096  # by a compaction; a ticket is proposed again only for a few seconds


class _Snapshot(msgspec.Struct):
    version: Literal[1]
    log_id: int
    first: int
    records: list[bytes]
    outcomes: list[tuple[bytes, Outcome]]


def beginning(log_id: int, first: int = 0) -> bytes:
    """Returns the entry that begins a log."""
    return b"B" + (_PLACE.pack(log_id, first) if first else struct.pack("<Q", log_id))


def entry_of(ticket: bytes, record: bytes) -> bytes:
    """Returns the entry of a record."""
    return b"R" + ticket + record


def restored(log_id: int, index: int, record: bytes) -> bytes:
    """Returns the entry of a record that the ranks have read, and that the journal has lost."""
    return b"S" + _PLACE.pack(log_id, index) + record


class JobState:
    """The job log. `on_log()` is called for each new file, and `on_record(record)` for each accepted record."""

    def __init__(
        self, path: Path, on_log: Callable[[], None], on_record: Callable[[bytes], None], capacity: int = 64 << 20
    ) -> None:
        self._path = path
        self._capacity = capacity
        self._on_log, self._on_record = on_log, on_record
        self.context: _core.ContextLog | None = None
        self.writer: _core.SharedLogWriter | None = None
        self.frozen: str | None = None  # why ranks see no new records
        self.outcomes: dict[bytes, Outcome] = {}
        self._waiting: dict[bytes, Callable[[Outcome], None]] = {}
        self._unwritten: deque[tuple[int, bytes]] = deque()
        self._segment_of_file = (0, 0)
        self._forked = False
        self._replays = False

    @property
    def log_id(self) -> int:
        return 0 if self.context is None else self.context.id

    @property
    def position(self) -> int:
        return 0 if self.context is None else self.context.position

    @property
    def first(self) -> int:
        """The position of the last compaction."""
        return 0 if self.context is None else self.context.first

    @property
    def written(self) -> int:
        """The position up to which ranks can read."""
        return 0 if self.writer is None else self.writer.count

    def when_decided(self, ticket: bytes, callback: Callable[[Outcome], None]) -> None:
        """Calls back once the ticket's record was applied or refused; at once where it was already."""
        if ticket in self.outcomes:
            callback(self.outcomes[ticket])
        else:
            self._waiting[ticket] = callback

    def forget(self, ticket: bytes) -> None:
        self._waiting.pop(ticket, None)

    def replay(self) -> None:
        """Expects all entries again, from the first one on. Ranks keep what they have read meanwhile."""
        self._replays = True
        self.outcomes.clear()

    def reset(self) -> None:
        """Expects another log. Proposals that wait for their outcomes go on waiting."""
        self.context = self.writer = self.frozen = None
        self._forked = self._replays = False
        self.outcomes.clear()

    def apply(self, entry: bytes) -> bytes | None:
        """Applies the next entry, which is untrusted. A compaction returns the entry that stands for all so far."""
        kind, body = entry[:1], entry[1:]
        if kind == b"B" and len(body) in (8, _PLACE.size):
            self._begin(*_PLACE.unpack(body.ljust(_PLACE.size, b"\0")))
        elif kind == b"R" and len(body) >= TICKET_BYTES:
            ticket, record = body[:TICKET_BYTES], body[TICKET_BYTES:]
            if ticket not in self.outcomes:
                self._decide(ticket, self._append(record))
        elif kind == b"S" and body.startswith(_PLACE.pack(self.log_id, self.position)):
            self._append(body[_PLACE.size :])
        elif kind == b"P":
            self._restore(msgspec.msgpack.decode(body, type=_Snapshot))
        elif entry == COMPACTION and self.context is not None and not self._replays:
            return self._compact(self.context)
        return None

    def _begin(self, log_id: int, first: int) -> None:
        continues = log_id == self.log_id and self.first < first >= self.position
        if log_id != 0 and (self.context is None or self._replays or continues):
            self._begin_segment(log_id, first, [])

    def _compact(self, context: _core.ContextLog) -> bytes:
        outcomes = list(self.outcomes.items())[-_OUTCOMES_KEPT:]
        snapshot = _Snapshot(1, context.id, context.position, context.restate(), outcomes)
        self._restore(snapshot)
        return b"P" + msgspec.msgpack.encode(snapshot)

    def _restore(self, snapshot: _Snapshot) -> None:
        self._begin_segment(snapshot.log_id, snapshot.first, snapshot.records)
        self.outcomes = dict(snapshot.outcomes)
        for ticket in self._waiting.keys() & self.outcomes.keys():
            self._decide(ticket, self.outcomes[ticket])

    def _begin_segment(self, log_id: int, first: int, records: list[bytes]) -> None:
        context = _core.ContextLog(log_id, first)
        for record in records:
            context.apply(record)
        if self._segment_of_file != (log_id, first):
            self.writer = None
        self._replays = False
        self.context = context
        self._unwritten = deque(enumerate(records, first))
        self.flush()
        for record in records:
            self._on_record(record)

    def _append(self, record: bytes) -> Outcome:
        if self.context is None or self._replays:
            return (InvalidUsage.code, "the job's log has not begun")
        try:
            index = self.context.position
            self.context.apply(record)
        except TheseusError as error:
            return (error.code, error.message)
        self._unwritten.append((index, record))
        self.flush()
        self._on_record(record)
        return (0, "")

    def _decide(self, ticket: bytes, outcome: Outcome) -> None:
        self.outcomes[ticket] = outcome
        callback = self._waiting.pop(ticket, None)
        if callback is not None:
            callback(outcome)

    def flush(self) -> None:
        """Writes the records that ranks cannot read yet. Call it periodically, since a full disk may recover."""
        if self.context is None or self._replays or self._forked:
            return
        try:
            if self.writer is None:
                self._open_writer(self.context.id, self.context.first)
            assert self.writer is not None
            while self._unwritten:
                self.writer.append(*self._unwritten[0])
                self._unwritten.popleft()
            self.frozen = None
        except TheseusError as error:
            # Ranks keep what they have, and collectives go on.
            self.frozen = error.message
            self._forked = self._forked or (self.writer is not None and self.writer.frozen)

    def _open_writer(self, log_id: int, first: int) -> None:
        if self._has_file_of(log_id, first):
            self.writer = _core.SharedLogWriter(str(self._path), log_id, self._capacity, first)
        else:
            self.writer = self._write_file(log_id, first)
        self._segment_of_file = log_id, first
        self._on_log()

    def _write_file(self, log_id: int, first: int) -> _core.SharedLogWriter:
        """Replaces the file at once, so that no rank sees only some of the records that restate a log."""
        temporary = self._path.with_suffix(".new")
        capacity = self._capacity + sum(len(record) + 16 for _, record in self._unwritten)
        try:
            temporary.unlink(missing_ok=True)
            writer = _core.SharedLogWriter(str(temporary), log_id, capacity, first)
            for index, record in self._unwritten:
                writer.append(index, record)
            temporary.replace(self._path)
        except (OSError, TheseusError) as error:
            with contextlib.suppress(OSError):
                temporary.unlink()
            raise SystemError_(f"cannot write the job log: {error}") from error
        self._unwritten.clear()
        return writer

    def _has_file_of(self, log_id: int, first: int) -> bool:
        """Whether the file is this segment's, and intact. Raises InvalidUsage if this log was frozen."""
        try:
            reader = _core.SharedLogReader(str(self._path))
            while reader.next() is not None:
                pass
        except SystemError_:
            return False
        if reader.log_id == log_id and reader.frozen:
            self._forked = True
            raise InvalidUsage("the job's log was frozen before: agents' logs have forked")
        return (reader.log_id, reader.first) == (log_id, first)

    def freeze(self, reason: str) -> None:
        """Stops showing new records of this log to the ranks."""
        self._forked = True
        self.frozen = reason
        if self.writer is not None:
            self.writer.freeze()
