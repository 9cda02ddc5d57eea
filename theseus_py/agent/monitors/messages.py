"""What the agents' healing monitors send to each other (peers/exchange.py)."""

from __future__ import annotations

from typing import Any

import msgspec

from theseus_py.healing.verdict import Guidance, Verdict

__all__ = ["Directive", "ProbeRow", "Report"]

ProbeRow = tuple[str, int, float, float | None, int, float, float]  # Prober.rows, then Prober.others


class Directive(msgspec.Struct, frozen=True):
    """From the leader to all hosts."""

    session: int = 0  # identifies the leader's Monitor, whose guidance counts from 0
    guidance: Guidance = Guidance()
    slow: tuple[dict[str, Any], ...] = ()  # Layout.slow_nics, for the status


class Report(msgspec.Struct, frozen=True):
    """From a host to the leader."""

    session: int  # of the directive that the verdict answers
    inventory: str  # an Inventory as JSON, which the leader decodes only when it changes
    verdict: Verdict
    probes: tuple[ProbeRow, ...] = ()
