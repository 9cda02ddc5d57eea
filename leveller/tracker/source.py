"""Follows a log: a file that grows, rotates or is not there yet, or a named pipe."""

from __future__ import annotations

import asyncio
import os
import stat
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

from leveller.tracker.formats import FORMATS, Format, user_format
from leveller.tracker.parse import Iteration, LineParser

__all__ = ["Follower", "Tracker", "format_of"]

_AT_ONCE = 1 << 16
_MAX_AT_ONCE = 1 << 18


def format_of(name: str) -> Format | None:
    """Returns a format by name, "auto" (None), or "pattern:" and a regular expression. ValueError: there is none."""
    if name == "auto":
        return None
    if name.startswith("pattern:"):
        return user_format(name.removeprefix("pattern:"))
    if name not in FORMATS:
        raise ValueError(f"unknown log format '{name}': choose auto, {', '.join(FORMATS)}, or pattern:REGEX")
    return FORMATS[name]


class Follower:
    """Reads the new content of a log. Content from before the first read is skipped.

    error: why it cannot be read at present; empty if it can
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.error = ""
        self._descriptor: int | None = None
        self._from_end = True

    def read(self) -> bytes:
        """Returns what came since the last call; nothing where there is no such file (yet), or it cannot be read."""
        try:
            if self._descriptor is None or self._rotated():
                rest = self._take()
                self._open()
                return rest + self._take()
            return self._take()
        except OSError as error:  # a file server that is away, or has forgotten the file
            self.error = error.strerror or str(error)
            self.close()
            self._from_end = True  # what it held was read already
            return b""

    def idle_seconds(self) -> float:
        """Returns how long ago the file was last written, by its file system's clock; 0 where that is unknown."""
        with suppress(OSError):
            if self._descriptor is not None and stat.S_ISREG((held := os.fstat(self._descriptor)).st_mode):
                return max(0.0, time.time() - held.st_mtime)
        return 0.0

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)

    def _open(self) -> None:
        self.close()
        try:
            # A pipe without a writer must not hold us up.
            self._descriptor = os.open(self.path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except FileNotFoundError:
            self.error = "it does not exist"
            self._from_end = False  # what comes is new from its first byte on
            return
        mode = os.fstat(self._descriptor).st_mode
        if not (stat.S_ISREG(mode) or stat.S_ISFIFO(mode)):
            self.error = "it is neither a file nor a named pipe"
            self.close()
            return
        self.error = ""
        if self._from_end and stat.S_ISREG(mode):
            os.lseek(self._descriptor, 0, os.SEEK_END)
        self._from_end = False

    def _rotated(self) -> bool:
        assert self._descriptor is not None
        held = os.fstat(self._descriptor)
        if not stat.S_ISREG(held.st_mode):
            return False
        try:
            there = os.stat(self.path)
        except OSError:
            return False  # moved away; the new one comes
        shorter = held.st_size < os.lseek(self._descriptor, 0, os.SEEK_CUR)
        return shorter or (there.st_ino, there.st_dev) != (held.st_ino, held.st_dev)

    def _take(self) -> bytes:
        if self._descriptor is None:
            return b""
        held = os.fstat(self._descriptor)
        if stat.S_ISREG(held.st_mode) and held.st_size - os.lseek(self._descriptor, 0, os.SEEK_CUR) > _MAX_AT_ONCE:
            os.lseek(self._descriptor, -_MAX_AT_ONCE, os.SEEK_END)  # the newest lines tell how far the job is
        parts: list[bytes] = []
        with suppress(BlockingIOError):
            while sum(map(len, parts)) < _MAX_AT_ONCE and (part := os.read(self._descriptor, _AT_ONCE)):
                parts.append(part)
        return b"".join(parts)


class Tracker:
    """Iterations of one job, as they are logged.

    source: path of a file or a named pipe; `format`: as `format_of` has it
    """

    def __init__(self, source: Path, format: str = "auto", period: float = 0.05) -> None:
        self._follower = Follower(source)
        self._parser = LineParser(format_of(format))
        self._period = period

    @property
    def format(self) -> str | None:
        """The format in use; None as long as none was recognised."""
        return self._parser.format.name if self._parser.format is not None else None

    def poll(self, now: float | None = None) -> list[Iteration]:
        """Returns the iterations that were logged since the last call, at `now` (time.monotonic())."""
        return self._parser.feed(self._follower.read(), time.monotonic() if now is None else now)

    async def __aiter__(self) -> AsyncIterator[Iteration]:
        """Yields iterations indefinitely."""
        try:
            while True:
                for each in self.poll():
                    yield each
                await asyncio.sleep(self._period)
        finally:
            self.close()

    def close(self) -> None:
        self._follower.close()
