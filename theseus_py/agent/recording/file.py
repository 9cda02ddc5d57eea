"""A host's file of a job's record. A thread does all I/O, since a home on a network may hang."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import threading
import time
from pathlib import Path

from theseus_py.agent.state import plain_name

__all__ = ["RecordFile", "new_path", "prune"]

KEPT_DAYS = 30
KEPT_FILES = 4096
KEPT_BYTES = 2 << 30
_IN_USE_SECONDS = 3600.0  # a running job writes far more often
_RETRY_SECONDS = 5.0
_WAIT_SECONDS = 2.0
_OURS = re.compile(r".+-\d{8}T\d{6}Z-.+-[0-9a-f]{8}\.jsonl")


def new_path(folder: Path, job: str, host: str, now: float) -> Path:
    """Returns a path that no other host or run has."""
    began = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now))
    return folder / f"{plain_name(job)}-{began}-{plain_name(host)}-{secrets.token_hex(4)}.jsonl"


def prune(folder: Path, now: float) -> None:
    """Removes records that are too old, then the oldest of too many. Other files and those in use stay."""
    found = []
    for entry in os.scandir(folder):
        with contextlib.suppress(OSError):  # the agents of other hosts prune too
            if _OURS.fullmatch(entry.name) and (status := entry.stat(follow_symlinks=False)).st_uid == os.geteuid():
                found.append((now - status.st_mtime, status.st_size, entry.path))
    total = 0
    for count, (age, size, path) in enumerate(sorted(found), 1):
        total += size
        if age > _IN_USE_SECONDS and (age > KEPT_DAYS * 86400 or count > KEPT_FILES or total > KEPT_BYTES):
            with contextlib.suppress(OSError):
                os.unlink(path)


class RecordFile:
    """Appends lines. While that fails they wait in memory, and `problem` says why."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.problem = ""
        self._earlier = b""
        self._is_read = threading.Event()
        self._waiting = bytearray()
        self._changed = threading.Condition()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="record", daemon=True)
        self._thread.start()

    def earlier(self) -> list[bytes]:
        """Returns the lines that an earlier agent has written. Waits briefly for them."""
        self._is_read.wait(_WAIT_SECONDS)
        earlier, self._earlier = self._earlier, b""
        return earlier.splitlines()

    def append(self, line: bytes) -> None:
        with self._changed:
            self._waiting += line + b"\n"
            if not self.problem:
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
            if len(self._earlier) < len(whole):  # the agent was killed inside a line
                os.truncate(self.path, len(self._earlier))
        self._is_read.set()
        with contextlib.suppress(OSError):
            prune(self.path.parent, time.time())
        is_last = False
        while not is_last:
            with self._changed:
                if not self._is_closed and (self.problem or not self._waiting):
                    self._changed.wait(_RETRY_SECONDS if self.problem else None)
                data, is_last = bytes(self._waiting), self._is_closed
            try:
                self._write(data)
            except OSError as error:
                self.problem = f"{self.path} cannot be written ({error.strerror})"
                continue
            with self._changed:
                self.problem = ""
                del self._waiting[: len(data)]

    def _write(self, data: bytes) -> None:
        """Writes all or nothing. Closing the file each time shows the lines to other hosts of a network file system."""
        if not data:
            return
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW
        try:
            descriptor = os.open(self.path, flags, 0o644)
        except FileNotFoundError:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor = os.open(self.path, flags, 0o644)
        written = 0
        try:
            while written < len(data):
                written += os.write(descriptor, data[written:])
        except OSError:
            os.ftruncate(descriptor, os.fstat(descriptor).st_size - written)
            raise
        finally:
            os.close(descriptor)
