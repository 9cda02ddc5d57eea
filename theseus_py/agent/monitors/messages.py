"""What the agents' healing monitors send to each other (peers/exchange.py), as MessagePack."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from theseus_py.healing.verdict import Guidance, Verdict

__all__ = ["INVENTORY_SECONDS", "Directive", "Memory", "ProbeRow", "Report"]

INVENTORY_SECONDS = 1.0  # a host repeats its inventory at this interval, in case the leader has lost it
ProbeRow = tuple[str, int, float, float | None, int, float, float, float]  # Prober.rows, then Prober.others


class Directive(msgspec.Struct, frozen=True):
    """From the leader to all hosts."""

    session: int = 0  # identifies the leader's Monitor, whose guidance counts from 0
    guidance: Guidance = Guidance()
    slow: tuple[dict[str, Any], ...] = ()  # Layout.slow_nics, for the status
    window: Annotated[float, msgspec.Meta(ge=0, le=10)] = 0.0  # seconds between two verdicts; 0: not known yet
    causes: tuple[dict[str, Any], ...] = ()  # Layout.describe of each cause that is not in `slow`
    rate: Annotated[float, msgspec.Meta(ge=0)] = 0.0  # bytes per second of a healthy NIC; 0: not known yet


class Memory(msgspec.Struct, frozen=True, array_like=True):
    """What a host knows of slow NICs from the job's earlier logs, which ended when its hosts changed."""

    health: dict[int, Annotated[float, msgspec.Meta(ge=0, le=1)]] = {}  # by NIC id
    capacity: Annotated[float, msgspec.Meta(ge=0)] = 0.0  # as Published.capacity
    slow: tuple[dict[str, Any], ...] = ()  # as Directive.slow


class Report(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """From a host to the leader."""

    session: int  # of the directive that the verdict answers
    # An Inventory as JSON, which the leader decodes only when it changes. Most reports leave it out.
    inventory: str = ""
    verdict: Verdict = Verdict(0, 0, (), ())
    probes: tuple[ProbeRow, ...] = ()
    memory: Memory | None = None  # only beside the inventory
