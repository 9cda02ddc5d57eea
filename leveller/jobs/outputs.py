"""Finds the files that the output of processes ends up in, directly or through pipes such as `| tee train.log`."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path

__all__ = ["FileId", "OutputFinder"]

#: Device and inode.
FileId = tuple[int, int]

_LONGEST_PIPELINE = 4
_MAX_DESCRIPTORS = 16


class OutputFinder:
    """Valid for one scan, because it caches the readers of pipes."""

    def files_of(self, pids: Iterable[int]) -> dict[FileId, Path]:
        """Returns the files, each by a path under /proc that holds whatever the file's name is now."""
        files: dict[FileId, Path] = {}
        pipes: set[FileId] = set()
        outputs = [Path(f"/proc/{pid}/fd/{descriptor}") for pid in sorted(pids) for descriptor in (1, 2)]
        for _ in range(_LONGEST_PIPELINE + 1):
            readers: list[int] = []
            for path in outputs:
                with suppress(OSError):  # the process has ended, or is another user's
                    found = os.stat(path)
                    key = (found.st_dev, found.st_ino)
                    if stat.S_ISREG(found.st_mode):
                        files.setdefault(key, path)
                    elif stat.S_ISFIFO(found.st_mode) and key not in pipes:
                        pipes.add(key)
                        readers += self._readers.get(key, ())
            outputs = [path for pid in readers for path in _written_by(pid)]
        return files

    @cached_property
    def _readers(self) -> dict[FileId, list[int]]:
        """The processes whose standard input is a pipe, by that pipe."""
        readers: dict[FileId, list[int]] = {}
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):
                found = os.stat(f"/proc/{pid}/fd/0")
                if stat.S_ISFIFO(found.st_mode):
                    readers.setdefault((found.st_dev, found.st_ino), []).append(int(pid))
        return readers


def _written_by(pid: int) -> Iterator[Path]:
    """The files to which a filter writes its input. Standard error is excluded, since other jobs may share it."""
    for descriptor in (1, *range(3, _MAX_DESCRIPTORS)):
        path = Path(f"/proc/{pid}/fd/{descriptor}")
        with suppress(OSError):
            if path.lstat().st_mode & stat.S_IWUSR:
                yield path
