"""Follows one job's logs: the file named in the jobs file, or else all files that receive its output."""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import count, islice
from pathlib import Path

from leveller.jobs.outputs import FileId
from leveller.tracker.parse import Iteration, LineParser
from leveller.tracker.source import Follower, format_of

__all__ = ["JobLogs"]

_MAX_FILES = 32
_WAY_OUT = "name its log and format in the jobs file, or call theseus_py.step() once an iteration"


class JobLogs:
    """`named` is the log from the jobs file, if any. See `format_of` for `format`."""

    def __init__(self, named: Path | None, format: str) -> None:
        self.named = named
        self._parser = LineParser(format_of(format))
        self._numbers = count()
        self._followers: dict[FileId, tuple[int, Follower]] = {}
        self._counted = False
        self._polled = math.inf
        if named is not None:
            self.follow({(0, 0): named})

    def follow(self, files: Mapping[FileId, Path]) -> None:
        """Replaces the set of the job's logs."""
        for key in self._followers.keys() - files.keys():
            number, follower = self._followers.pop(key)
            follower.close()
            self._parser.end(number)
        for key, path in islice(files.items(), _MAX_FILES):
            if key in self._followers:
                self._followers[key][1].path = path  # the process that it was found by may have ended
            elif len(self._followers) < _MAX_FILES:
                self._followers[key] = (next(self._numbers), Follower(path))

    def poll(self, now: float) -> list[Iteration]:
        """Returns the iterations that were logged since the last call."""
        new = [(number, log, data) for number, log in self._followers.values() if (data := log.read())]
        # The time of the poll would round short steps to its period. A file server's clock may be far off.
        written = now - min((log.idle_seconds() for _, log, _ in new), default=0.0)
        written, self._polled = max(written, min(self._polled, now)), now
        found = [each for number, _, data in new for each in self._parser.feed(data, written, number)]
        self._counted |= bool(found)
        return found

    @property
    def problem(self) -> str:
        """Why no iteration was found so far; empty once one was."""
        if self._counted:
            return ""
        if not self._followers:
            return f"no log was found, as its output goes to no file: redirect the output to one, {_WAY_OUT}"
        if self.named is not None and (error := self._followers[0, 0][1].error):
            return f"its log {self.named} cannot be read: {error}"
        return f"its log has shown no iteration yet: if it trains, unbuffer its output (python -u), {_WAY_OUT}"

    def close(self) -> None:
        self.follow({})
