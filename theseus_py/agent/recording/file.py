"""A host's file of a job's record. A thread does all I/O, since a home on a network may hang."""

from __future__ import annotations

import contextlib
import math
import os
import re
import secrets
import threading
import time
from collections.abc import Collection
from pathlib import Path

import msgspec

from theseus_py.agent.recording.messages import Pulse
from theseus_py.agent.state import plain_name
from theseus_py.record import Header

__all__ = ["RecordFile", "new_path", "prune", "shared_file"]

KEPT_DAYS = 30
KEPT_FILES = 4096
KEPT_BYTES = 2 << 30
_IN_USE_SECONDS = 3600.0  # a running job writes far more often
_RETRY_SECONDS = 5.0
_WAIT_SECONDS = 2.0
_GLANCE_SECONDS = 0.05
_HANG_SECONDS = 30.0
_CHOICE_SECONDS = 10.0  # in which a leader names the copy that hosts share
_OURS = re.compile(r".+-\d{8}T\d{6}Z-.+-[0-9a-f]{8}\.jsonl")


def new_path(folder: Path, job: str, host: str, now: float) -> Path:
    """Returns a path that no other host or run has."""
    began = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now))
    return folder / f"{plain_name(job)}-{began}-{plain_name(host)}-{secrets.token_hex(4)}.jsonl"


def shared_file(pulses: Collection[Pulse], hosts: int, present: str) -> str:
    """Returns the name of the copy that serves all hosts on a shared disk: that of the host which prints its path."""
    if not present and sum(bool(each.processes and each.file) for each in pulses) < hosts:
        return ""
    if present and any(each.file == present for each in pulses):
        return present
    files = ((min((p.rank for p in each.processes), default=math.inf), each.file) for each in pulses if each.file)
    return min(files, default=(0, ""))[1]


def prune(folder: Path, now: float) -> None:
    """Removes records that are too old, then the oldest of too many. Others, renamed ones and those in use stay."""
    found = []
    for entry in os.scandir(folder):
        with contextlib.suppress(OSError):  # the agents of other hosts prune too
            if _OURS.fullmatch(entry.name) and (status := entry.stat(follow_symlinks=False)).st_uid == os.geteuid():
                found.append((now - status.st_mtime, status.st_size, entry.path))
    total = 0
    for count, (age, size, path) in enumerate(sorted(found), 1):
        total += size
        if age > _IN_USE_SECONDS and (age > KEPT_DAYS * 86400 or count > KEPT_FILES or total > KEPT_BYTES):
            with contextlib.suppress(OSError, ValueError, msgspec.DecodeError):
                with open(path, "rb") as file:
                    job = msgspec.json.decode(file.readline(1 << 16), type=Header).job if size else None
                if job is None or os.path.basename(path).startswith(f"{plain_name(job)}-"):
                    os.unlink(path)


class RecordFile:
    """Appends lines. While that fails they wait in memory, and `problem` says why.

    They also wait there while another host's copy of the record is in the same folder. A file that `may_defer`
    begins only once that copy has been chosen, so that readers of the folder do not see files come and go.
    """

    def __init__(self, path: Path, *, may_defer: bool = False) -> None:
        self.path = path
        self.problem = ""
        self._earlier = b""
        self._header = b""
        self._size: int | None = None  # of the file after the last write that succeeded
        self._busy_since = time.monotonic()
        self._is_read = threading.Event()
        self._waiting = bytearray()
        self._changed = threading.Condition()
        self._is_closed = False
        self._awaits_choice = may_defer
        self._other, self._missed_at = "", math.inf
        self._stands_by_for: Path | None = None
        self._thread = threading.Thread(target=self._run, name="record", daemon=True)
        self._thread.start()

    @property
    def in_use(self) -> Path:
        """Where the record is to be read."""
        return self._stands_by_for or self.path

    @property
    def hangs(self) -> bool:
        """Whether the file system has left a call unanswered for long."""
        return time.monotonic() > self._busy_since + _HANG_SECONDS

    def earlier(self) -> list[bytes] | None:
        """Returns the lines that an earlier agent has written, once; None if they are still being read."""
        if not self._is_read.wait(_GLANCE_SECONDS):
            return None
        earlier, self._earlier = self._earlier, b""
        return earlier.splitlines()

    def append(self, line: bytes) -> None:
        with self._changed:
            self._waiting += line + b"\n"
            if not self.problem:
                self._changed.notify()

    def defer_to(self, name: str) -> None:
        """Keeps no file while the folder has the record of this name. With none, the whole file is written again."""
        other = name if name != self.path.name and _OURS.fullmatch(name) and os.sep not in name else ""
        with self._changed:
            if other != self._other or (name and self._awaits_choice):
                self._other, self._awaits_choice = other, False
                self._changed.notify()

    def finish(self) -> None:
        """Lets the thread write the rest and end."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()

    def close(self) -> None:
        """Waits briefly for the rest to be written."""
        self.finish()
        self._thread.join(_WAIT_SECONDS)

    def _run(self) -> None:
        with contextlib.suppress(OSError):
            whole = self.path.read_bytes()
            self._earlier = whole[: whole.rfind(b"\n") + 1]
            self._header = self._earlier[: self._earlier.find(b"\n") + 1]
            if len(self._earlier) < len(whole):  # the agent was killed inside a line
                os.truncate(self.path, len(self._earlier))
        self._is_read.set()
        with contextlib.suppress(OSError):
            prune(self.path.parent, time.time())
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or not self._awaits_choice, _CHOICE_SECONDS)
        is_last, other = False, ""
        while not is_last:
            self._busy_since = math.inf
            with self._changed:
                is_idle = self.problem or self._stands_by_for or not self._waiting
                if not self._is_closed and is_idle and other == self._other:
                    self._changed.wait(_RETRY_SECONDS if self.problem else None)
                other, is_last = self._other, self._is_closed
            self._busy_since = time.monotonic()
            try:
                if self._stands_by(other):
                    self.problem = ""
                    continue
                with self._changed:
                    data = bytes(self._waiting)
                self._write(data)
            except OSError as error:
                self.problem = f"{self.path} cannot be written ({error.strerror})"
                continue
            with self._changed:
                self.problem = ""
                del self._waiting[: len(data)]
        self._busy_since = math.inf

    def _stands_by(self, other: str) -> bool:
        """Moves the file into memory if the other copy is there."""
        is_there = False
        with contextlib.suppress(OSError):  # on a full disk, the other host may have made only a beginning
            is_there = bool(other) and 2 * self.path.with_name(other).stat().st_size > (self._size or 0)
        # A host that takes over needs a moment, in which not all others should write the whole record.
        self._missed_at = min(self._missed_at, time.monotonic()) if other and not is_there else math.inf
        if self._stands_by_for and not self._is_closed and 0 <= time.monotonic() - self._missed_at < _HANG_SECONDS:
            return True
        if is_there and self._stands_by_for is None:
            written = self._header
            with contextlib.suppress(FileNotFoundError):
                written = self.path.read_bytes()[: self._size]
                self.path.unlink()
            self._size, self._header = None, b""
            with self._changed:
                self._waiting[:0] = written
        self._stands_by_for = self.path.with_name(other) if is_there else None
        return is_there

    def _write(self, data: bytes) -> None:
        """Closes the file each time, which shows the lines to other hosts of a network file system.

        Such a system may report a full disk only then, so each try first removes what a failed one has left.
        """
        if not data:
            return
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW
        try:
            descriptor = os.open(self.path, flags, 0o644)
        except FileNotFoundError:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor = os.open(self.path, flags, 0o644)
        try:
            size = os.fstat(descriptor).st_size
            self._size = size if self._size is None else min(size, self._size)
            if size > self._size:
                os.ftruncate(descriptor, self._size)
            if not self._size:  # it is new, or someone has removed it
                data = self._header + data
            written = 0
            while written < len(data):
                written += os.write(descriptor, data[written:])
        finally:
            os.close(descriptor)
        self._size += len(data)
        self._header = self._header or data[: data.find(b"\n") + 1]
