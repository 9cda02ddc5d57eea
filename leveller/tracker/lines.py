"""From the bytes of a log to its lines, without what terminals, launchers and container runtimes add. Pure."""

from __future__ import annotations

import json
import re

__all__ = ["LineSplitter", "Writer", "without_prefix"]

#: The host and rank that wrote a line, according to its prefix; empty if unknown.
Writer = tuple[str, ...]

_ANSI = re.compile(r"\x1b\[[0-?]{0,40}[ -/]{0,4}[@-~]")
_END_OF_LINE = re.compile(rb"[\r\n]+")
_LONGEST_LINE = 1 << 16
_LONGEST_SEARCHED = 1 << 12
#: Steps are counted by their numbers, so the end of a flood of output tells as much as the whole.
_MAX_LINES = 2000
_MAX_PREFIXES = 6
_PREFIX = re.compile(
    r"""\s{0,20}(?:
        \[(?:rank|default)(\d{1,9})\]:                                  # torchrun
      | \[\d{1,9},(\d{1,9})\]<std\w{3}>:                                # mpirun --tag-output
      | (\d{1,9}):\x20                                                  # srun --label
      | \d{4}-\d\d-\d\dT[\d:.]{8,20}(?:Z|[+-][\d:]{4,5})\x20(?:std\w{3}\x20[FP]\x20)?  # container logs
      | \([\w.\x20]{0,80}pid=\d{1,9}[^)]{0,80}\)\x20                     # Ray, SkyPilot
      | \[(pod/[^\]\s]{1,200})\]\x20                                     # kubectl logs --prefix
      | ((?!epoch|step|iter)(?=[a-z_.-]{0,60}\d)[a-z\d][a-z\d_.-]{0,80})(?::|\x20{1,40}\|)\x20  # pdsh, docker compose
    )""",
    re.VERBOSE,
)


class LineSplitter:
    """Cuts one stream into lines. The last line may come in pieces."""

    def __init__(self) -> None:
        self._rest = b""
        self._skipping = False

    def feed(self, data: bytes) -> list[str]:
        """Returns the lines that `data` completes."""
        *lines, self._rest = _END_OF_LINE.split(self._rest + data)
        if self._skipping and lines:
            lines[0], self._skipping = b"", False
        if len(self._rest) > _LONGEST_LINE:
            lines.append(self._rest)
            self._rest, self._skipping = b"", True
        texts = (_unwrapped(line[:_LONGEST_SEARCHED].decode(errors="replace")) for line in lines[-_MAX_LINES:])
        return [_ANSI.sub("", line) for text in texts for line in text]


def _unwrapped(line: str) -> list[str]:
    """The lines in a record of Docker's json-file driver; any other line as it is."""
    if not line.startswith('{"log":"'):
        return [line]
    try:
        text: str = json.JSONDecoder().raw_decode(line, len('{"log":'))[0]
    except ValueError:
        return [line]
    return text.splitlines()[-4:]


def without_prefix(line: str) -> tuple[Writer, str]:
    """Returns who wrote a line, and the line as it was written. Of two writers the lower rank compares lower."""
    writer: list[str] = []
    for _ in range(_MAX_PREFIXES):
        found = _PREFIX.match(line)
        if found is None:
            break
        writer += [name.rjust(16) for name in found.groups() if name]
        line = line[found.end() :].lstrip()
    return tuple(writer), line
