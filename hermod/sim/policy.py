"""The coflow orders that are compared.

A policy puts coflows into queues. Of two contending coflows in one queue, the one with the lower place goes first.
Coflows with equal places, in different queues or in no queue share the link.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import hermod
from hermod import _core
from hermod.graph.model import Activity, Kind

__all__ = ["BYTE_SCHEDULER", "BY_TYPE", "FAIR", "HERMOD", "LINA", "POLICIES", "Place", "Policy", "key_of"]

#: A queue by its name, and the place in it: the lowest goes first.
Place = tuple[str, int]


@dataclass(frozen=True, slots=True)
class Policy:
    """An order of the coflows of one job.

    `place` is asked once for each coflow; None: it shares with all others.
    """

    name: str
    place: Callable[[Activity], Place | None]


def key_of(coflow: Activity) -> int:
    """Returns the key that the product gives such a coflow (hermod.coflow)."""
    return hermod.coflow(
        iteration=coflow.iteration,
        micro_batch=coflow.micro_batch,
        type=coflow.kind.value,
        layer=coflow.layer,
        backward=coflow.backward,
    ).key


def _lina(coflow: Activity) -> Place:
    return "all", 0 if coflow.kind is Kind.EP and coflow.backward else 1


def _byte_scheduler(coflow: Activity) -> Place | None:
    return ("dp", key_of(coflow)) if coflow.kind is Kind.DP else None


#: What congestion control does by itself, and so what Megatron has.
FAIR = Policy("fair share", lambda _: None)
#: In the backward pass, expert traffic before all else.
LINA = Policy("EP over DP (Lina)", _lina)
#: Data-parallel traffic one layer after the other, as the next forward pass needs it; it shares with all other traffic.
BYTE_SCHEDULER = Policy("DP by layer (ByteScheduler)", _byte_scheduler)
#: All coflows by when their result is needed.
HERMOD = Policy("Hermod", lambda coflow: ("all", key_of(coflow)))
#: The same as far as types go: what holds up a computation shares, data-parallel traffic goes behind it, by layer. What
#: tagged jobs have unless they choose the whole key (hermod.configure).
BY_TYPE = Policy("Hermod by type", lambda coflow: ("all", _core.by_type(key_of(coflow))))

POLICIES = (FAIR, LINA, BYTE_SCHEDULER, HERMOD, BY_TYPE)
