"""One result of a part of a check, and how it travels from the part's process to the one that prints."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Any

GOOD, BAD, LEFT_OUT = "ok", "failed", "left out"


@dataclass(frozen=True)
class Row:
    """What one check found. `against` compares it with something; `note` says why it failed or was left out."""

    part: str
    what: str
    verdict: str = GOOD
    measured: str = ""
    against: str = ""
    note: str = ""
    values: dict[str, Any] = field(default_factory=dict)  # for the JSON
    modelled: str = ""  # what the cost model predicts for `measured`

    def to_line(self) -> str:
        return json.dumps(asdict(self))

    @staticmethod
    def from_line(line: str) -> Row:
        return Row(**json.loads(line))

    def in_words(self) -> str:
        """All but the part and the verdict."""
        modelled = self.modelled and f"modelled {self.modelled}"
        return "; ".join(filter(None, (self.what, self.measured, modelled, self.against, self.note)))


def shorten(text: str, length: int = 160) -> str:
    """The first sentence or line of a long message."""
    first = text.strip().splitlines()[0] if text.strip() else "no message"
    return first if len(first) <= length else first[: length - 1] + "…"
