"""What the pages have in common: the document with its style, sections and tables."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Sequence
from importlib.resources import files

from theseus_py.report.markup import Html, join, tag

__all__ = ["document", "section", "table"]


def document(title: str, main: Html, refresh: float | None = None) -> str:
    """Returns the page. With `refresh`, it fetches itself again after so many seconds; otherwise it has no script."""
    policy, script = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; base-uri 'none'", Html()
    if refresh is not None:
        code = _asset("live.js")
        digest = base64.b64encode(hashlib.sha256(code.encode()).digest()).decode()
        policy += f"; script-src 'sha256-{digest}'; connect-src 'self'"
        script = join([tag("div", "live", id="live", role="status"), tag("script", code, data_seconds=refresh)])
    head = tag(
        "head",
        Html(f'<meta charset="utf-8"><meta http-equiv="Content-Security-Policy" content="{policy}">'),
        Html('<meta name="viewport" content="width=device-width, initial-scale=1"><link rel="icon" href="data:,">'),
        tag("title", f"{title} · Theseus"),
        tag("style", _asset("style.css")),
    )
    return f"<!doctype html>\n{tag('html', head, tag('body', main, script), lang='en')}\n"


def _asset(name: str) -> Html:
    return Html(files("theseus_py.report").joinpath(name).read_text(encoding="utf-8"))


def section(title: str, content: Html) -> Html:
    """Returns a card with a heading."""
    return tag("section", tag("h2", title), content)


def table(
    kind: str,
    headings: Sequence[str],
    rows: Sequence[Sequence[str]],
    total: int = 0,
    *,
    name: str = "",
    open_rows: int = 8,
) -> Html:
    """Returns the first rows, and the others behind a fold. `total` counts also those that did not fit into `rows`.

    `kind` is the table's class, and the fold's id unless a page has two such tables and gives a `name`.
    """

    def part_of(part: Sequence[Sequence[str]], head: Sequence[str]) -> Html:
        lines = [tag("tr", *(tag("th", each) for each in head))] if head else []
        return tag(f"table.{kind}", *lines, *(tag("tr", *(tag("td", cell) for cell in row)) for row in part))

    if max(total, len(rows)) <= open_rows + 2:
        return part_of(rows, headings)
    label = f"{len(rows) - open_rows:,} more"
    if total > len(rows):
        label += f"; another {total - len(rows):,} are only in the record"
    fold = tag("details", tag("summary", label), part_of(rows[open_rows:], ()), id=name or kind)
    return join([part_of(rows[:open_rows], headings), fold])
