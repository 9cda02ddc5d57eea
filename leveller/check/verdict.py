"""From the times of probes to what they show about the network. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Literal

__all__ = ["Finding", "Probe", "Verdict", "judge_marks", "judge_order", "overall"]

Verdict = Literal["yes", "no", "unknown"]

#: Seconds of waiting that show a queue. Clock drift and interrupt moderation can explain less.
_QUEUED = 0.0005
_FEWEST_PAIRS = 10
_MOST = 0.75
_CONGEST = "congest a switch: listen on a host with a slower port, or check from several hosts at once with --levels 2"
_QUEUES = "give each DSCP its own strict-priority queue on the switches, or give the controller fewer --levels"
_TRUST = "make the switch ports trust DSCP, and remove the rules of hosts, switches and tunnels that rewrite it"


@dataclass(frozen=True)
class Probe:
    """One datagram. None stands for what is not known, as when it was lost.

    held: seconds in the sender's own queue
    transit: seconds from there to the receiver's kernel, plus the offset between their clocks
    """

    dscp: int
    arrived_as: int | None = None
    held: float | None = None
    transit: float | None = None


@dataclass(frozen=True)
class Finding:
    """The answer to one question, its evidence, and what to do about it."""

    subject: str
    verdict: Verdict
    evidence: str
    remedy: str = ""


def judge_marks(probes: Sequence[Probe]) -> Finding:
    """Whether every DSCP arrived as it was sent."""
    subject = "marks survive"
    seen = sorted({(each.dscp, each.arrived_as) for each in probes if each.arrived_as is not None})
    if not seen:
        return Finding(subject, "unknown", "no probe arrived", "let UDP through to the far host's ephemeral ports")
    if changed := [f"{sent} as {arrived}" for sent, arrived in seen if sent != arrived]:
        return Finding(subject, "no", f"DSCP arrived changed: {', '.join(changed)}", _TRUST)
    if lost := sorted({each.dscp for each in probes} - {sent for sent, _ in seen}):
        evidence = f"nothing arrived with DSCP {', '.join(map(str, lost))}"
        return Finding(subject, "no", evidence, "remove the rules that drop these marks, or stop what starves them")
    return Finding(subject, "yes", f"DSCP {', '.join(str(sent) for sent, _ in seen)} arrived unchanged")


def judge_order(pairs: Sequence[tuple[Probe, Probe]], idle: Sequence[Probe], nic_full: bool) -> Finding:
    """Whether the second probe of each pair passed the queue that a load with the first one's mark had built."""
    subject = f"DSCP {pairs[0][1].dscp} wins over {pairs[0][0].dscp}"
    held = [low.held for low, _ in pairs if low.held is not None]
    if not held:
        return Finding(subject, "unknown", "this host's NIC driver gives no send times", "check from another host")
    if nic_full or median(held) > _QUEUED:
        return Finding(subject, "unknown", "the load queued in this host, which says nothing about switches", _CONGEST)
    timed = [(low.transit, high.transit) for low, high in pairs if low.transit is not None and high.transit is not None]
    unloaded = [each.transit for each in idle if each.transit is not None]
    if len(timed) < _FEWEST_PAIRS or not unloaded:
        return Finding(subject, "unknown", "too many probes were lost", "check again while no job uses this path")
    base = min(*unloaded, *map(min, timed))
    waits = [(low - base, high - base) for low, high in timed if low - base > _QUEUED]
    if len(waits) < max(_FEWEST_PAIRS, len(timed) / 2):
        return Finding(subject, "unknown", "nothing was congested", _CONGEST)
    lower, higher = (1000 * median(each) for each in zip(*waits, strict=True))
    evidence = f"it waited {higher:.1f} ms in the network, and the lower level {lower:.1f} ms"
    if sum(high < low / 2 for low, high in waits) >= _MOST * len(waits):
        return Finding(subject, "yes", evidence)
    if sum(high > 0.9 * low for low, high in waits) >= _MOST * len(waits):
        return Finding(subject, "no", evidence, _QUEUES)
    return Finding(subject, "unknown", f"{evidence}, with no clear order", "check again while no job uses this path")


def overall(findings: Sequence[Finding]) -> Verdict:
    """One fault is enough for a no, while a yes needs every answer."""
    verdicts = {each.verdict for each in findings}
    return "no" if "no" in verdicts else "yes" if verdicts == {"yes"} else "unknown"
