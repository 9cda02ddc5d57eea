"""The lines that all hosts of a job have in common, in an order that lets a host catch up. Pure.

A line's mark is the latest time of any line so far, and the number of lines since that time last rose. Marks grow
although a line may be dated back and a new leader's clock may be behind, and they can be derived from a file.
"""

from __future__ import annotations

from bisect import bisect_right

from theseus_py.agent.recording.messages import START, Lines, Mark

__all__ = ["History"]

_MOST_BYTES = 1 << 17  # of one message, so that Raft's heartbeats do not wait long behind it


class History:
    """Encoded lines with their marks."""

    def __init__(self) -> None:
        self._marks: list[Mark] = []
        self._lines: list[bytes] = []

    @property
    def last(self) -> Mark:
        return self._marks[-1] if self._marks else START

    def add(self, time: float, line: bytes) -> None:
        """Appends a line of this time."""
        latest, count = self.last
        self._marks.append((time, 0) if time > latest else (latest, count + 1))
        self._lines.append(line)

    def after(self, mark: Mark) -> Lines:
        """Returns the next lines for a host whose last mark this is."""
        first = end = bisect_right(self._marks, mark)
        size = 0
        while end < len(self._lines) and size < _MOST_BYTES:
            size += len(self._lines[end])
            end += 1
        return Lines(self.last, mark, tuple(zip(self._marks[first:end], self._lines[first:end], strict=True)))

    def take(self, message: Lines) -> list[bytes]:
        """Appends the lines that are new and leave no gap, and returns them."""
        known = len(self._lines)
        for mark, line in message.lines if message.after <= self.last else ():
            if mark > self.last:
                self._marks.append(mark)
                self._lines.append(line)
        return self._lines[known:]
