"""Raft's persistent state, with the interface that pysyncobj expects.

The journal uses write() instead of a mapping, so a full disk raises OSError instead of a signal. Acknowledged entries
survive a crash of the process. A partly written entry was not acknowledged, and is truncated.

pysyncobj truncates the log at the entries of a leader's message and appends them again, even if they are unchanged. In
between, a follower would forget entries that it has acknowledged, and could vote for a candidate that lacks them.
Truncated entries are therefore only set aside: an identical entry restores one, a different entry drops them, and
`settle` restores those that were not contradicted.

After a compaction, the first entry is a snapshot that stands for itself and all entries before it.
"""

from __future__ import annotations

import itertools
import os
import struct
import zlib
from pathlib import Path
from typing import Annotated, overload

import msgspec

__all__ = ["Entry", "FileJournal"]

type Entry = tuple[bytes, int, int]  # command, index, term

_HEADER = struct.Struct("<IIQQ")  # length, CRC-32 of the rest, index, term


class _Meta(msgspec.Struct):
    term: Annotated[int, msgspec.Meta(ge=0, le=1 << 62)] = 0
    vote: str | None = None
    commit: int = 1


class FileJournal:
    """Entries in one file, term and vote in another; all entries are in memory, too."""

    def __init__(self, folder: Path) -> None:
        """Opens or creates the journal. Raises OSError."""
        self._meta_path, self._path = folder / "vote", folder / "journal"
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._entries: list[Entry] = []
        self._ends: list[int] = []  # of each entry in the file
        self._aside: list[Entry] = []  # truncated entries that are still in the file
        self._load()
        meta = self._load_meta()
        self._term: int = meta.term
        self._vote: str | None = meta.vote
        # Raft would wait forever for committed entries beyond the end of the file.
        first, last = (self._entries[0][1], self._entries[-1][1]) if self._entries else (1, 1)
        self._commit: int = max(first, min(meta.commit, last))
        self._saved = True

    def _load(self) -> None:
        data = memoryview(_read_all(self._file))
        offset = 0
        while offset + _HEADER.size <= len(data):
            length, crc, index, term = _HEADER.unpack_from(data, offset)
            end = offset + _HEADER.size + length
            if end > len(data) or zlib.crc32(data[offset + 8 : end]) != crc:
                break
            self._entries.append((bytes(data[offset + _HEADER.size : end]), index, term))
            self._ends.append(end)
            offset = end
        os.ftruncate(self._file, offset)

    def _load_meta(self) -> _Meta:
        try:
            return msgspec.json.decode(self._meta_path.read_bytes(), type=_Meta)
        except (OSError, ValueError, msgspec.DecodeError, RecursionError):
            return _Meta()

    def _end(self) -> int:
        return self._ends[-1] if self._ends else 0

    def _save_meta(self) -> None:
        temporary = self._meta_path.with_suffix(".new")
        meta = msgspec.json.encode(_Meta(self._term, self._vote, self._commit))
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.write(meta)
        temporary.replace(self._meta_path)
        self._saved = True

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Appends an entry. On OSError (a full disk) the journal is unchanged."""
        command = bytes(command)
        if self._aside:
            if self._aside[0] == (command, idx, term):
                self._take_back(1)
                return
            self._aside.clear()
            os.ftruncate(self._file, self._end())
        record = _encode((command, idx, term))
        offset = self._end()
        try:
            _write_all(self._file, record, offset)
        except OSError:
            os.ftruncate(self._file, offset)
            raise
        self._entries.append((command, idx, term))
        self._ends.append(offset + len(record))

    def clear(self) -> None:
        self._entries.clear()
        self._ends.clear()
        self._aside.clear()
        os.ftruncate(self._file, 0)

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Sets entries aside from a place in the list on."""
        self._aside = self._entries[entryFrom:] + self._aside
        del self._entries[entryFrom:]
        del self._ends[entryFrom:]

    def settle(self) -> None:
        """Restores the entries that were set aside and not contradicted. Call it after each message."""
        self._take_back(len(self._aside))

    def _take_back(self, count: int) -> None:
        for entry in self._aside[:count]:
            self._ends.append(self._end() + _HEADER.size + len(entry[0]))
            self._entries.append(entry)
        del self._aside[:count]

    def term_at(self, index: int) -> int | None:
        """Returns the term of an entry; None if the journal does not have it."""
        place = index - self._entries[0][1]
        return self._entries[place][2] if 0 <= place < len(self._entries) else None

    def compact(self, snapshot: Entry) -> None:
        """Replaces the entries up to the snapshot's, or all if that one is missing. On OSError nothing is changed."""
        _, index, term = snapshot
        later = self._entries[index - self._entries[0][1] + 1 :] if self.term_at(index) == term else []
        entries = [snapshot, *later]
        records = [_encode(each) for each in entries]
        temporary = self._path.with_suffix(".next")
        file = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            _write_all(file, b"".join(records), 0)
            temporary.replace(self._path)
        except OSError:
            os.close(file)
            temporary.unlink(missing_ok=True)
            raise
        os.close(self._file)
        self._file, self._entries, self._aside = file, entries, []
        self._ends = list(itertools.accumulate(map(len, records)))

    @property
    def sizes(self) -> tuple[int, int]:
        """The bytes of the first entry, and of all others."""
        return self._ends[0], self._end() - self._ends[0]

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Records the commit index.

        It may reach the disk a second later, since a stale value only delays the replay.
        """
        if raftCommitIndex != self._commit:
            self._commit = raftCommitIndex
            self._saved = False

    def getRaftCommitIndex(self) -> int:
        return self._commit

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Writes the term and vote to disk before any message mentions them. Raises OSError."""
        self._term, self._vote = term, votedForNodeId
        self._save_meta()

    def getCurrentTerm(self) -> int:
        return self._term

    def getVotedForNodeId(self) -> str | None:
        return self._vote

    def onOneSecondTimer(self) -> None:
        if not self._saved:
            self._save_meta()

    def _destroy(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


def _encode(entry: Entry) -> bytes:
    command, index, term = entry
    body = struct.pack("<QQ", index, term) + command
    return struct.pack("<II", len(command), zlib.crc32(body)) + body


def _write_all(descriptor: int, data: bytes, offset: int) -> None:
    written = 0
    while written < len(data):
        written += os.pwrite(descriptor, data[written:], offset + written)


def _read_all(descriptor: int) -> bytes:
    parts = []
    offset = 0
    while part := os.pread(descriptor, 1 << 20, offset):
        parts.append(part)
        offset += len(part)
    return b"".join(parts)
