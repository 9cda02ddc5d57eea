"""Where the commands print. A string is always text: styles come from rich's Text, never from markup."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

__all__ = ["err", "out", "printable", "say", "styled", "table_of", "warn"]

# Control characters but tab and line feed, which a terminal would obey, and the surrogates of undecodable file names.
_UNPRINTABLE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff]")


def printable(text: str) -> str:
    """Spells out the characters that would break a line, move the cursor or reverse the direction of writing."""
    return text if text.isprintable() else "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def _visible(text: str) -> str:
    return _UNPRINTABLE.sub(lambda found: ascii(found[0])[1:-1], text)


class _TextConsole(Console):
    """Shows names as users typed them: neither [brackets] nor :colons: nor escape sequences mean anything."""

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, emoji=False, highlight=False, **options)

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(_visible(text), **options)


out: Console = _TextConsole()
err: Console = _TextConsole(stderr=True, soft_wrap=True)


def styled(*parts: str | tuple[str, str]) -> Text:
    """Returns a line of plain strings and of (string, style) pairs."""
    return Text.assemble(*(_visible(part) if isinstance(part, str) else (_visible(part[0]), part[1]) for part in parts))


def say(text: str | Text) -> None:
    """Prints a line without wrapping it."""
    out.print(text, soft_wrap=True)


def warn(text: str) -> None:
    """Prints a warning on standard error."""
    err.print(styled(("warning:", "yellow"), f" {text}"))


def table_of(*headings: str, numbers: Sequence[str] = ()) -> Table:
    """Returns an empty table. The columns named in `numbers` are right-aligned."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for heading in headings:
        table.add_column(heading, justify="right" if heading in numbers else "left", overflow="fold")
    return table
