"""Builds HTML and SVG. Every string is escaped unless it is `Html`, so a user's name cannot become markup."""

from __future__ import annotations

import html
from collections.abc import Iterable

from theseus_common.console import printable

__all__ = ["Html", "join", "tag"]


class Html(str):
    """Markup that is safe as it stands."""


def join(parts: Iterable[str]) -> Html:
    """Returns the parts one after the other."""
    return Html("".join(part if isinstance(part, Html) else html.escape(printable(part)) for part in parts))


def tag(name: str, *children: str, **attributes: str | float) -> Html:
    """Returns an element. `name` may end in classes, as in "p.note"; an attribute's underscores become hyphens."""
    name, *classes = name.split(".")
    opening = name + (f' class="{" ".join(classes)}"' if classes else "")
    for key, value in attributes.items():
        text = html.escape(printable(value)) if isinstance(value, str) else f"{round(value, 2):g}"
        opening += f' {key.replace("_", "-")}="{text}"'
    return Html(f"<{opening}>{join(children)}</{name}>")
