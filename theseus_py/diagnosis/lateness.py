"""Words the late ranks that the leader has found (theseus_py/stragglers)."""

from __future__ import annotations

from collections.abc import Iterable
from statistics import median

from theseus_py.diagnosis.evidence import Late
from theseus_py.diagnosis.job import Communicator, Finding, Job, names_of

__all__ = ["late_ranks"]


def late_ranks(job: Job, late: Iterable[Late]) -> list[Finding]:
    """Returns a finding for each communicator with ranks that are always late."""
    by_name = {each.id[:8]: each for each in job.communicators.values()}
    found: dict[Communicator, list[Late]] = {}
    for each in sorted(late, key=lambda each: each.rank):
        if (communicator := by_name.get(each.communicator)) and each.place in communicator.members:
            found.setdefault(communicator, []).append(each)
    return [_finding(*each) for each in found.items()]


def _finding(communicator: Communicator, late: list[Late]) -> Finding:
    actors = [communicator.members[each.place][0] for each in late]
    seconds, own = min(each.seconds for each in late), max(each.waited for each in late)
    others = median(each.others_waited for each in late)
    it = "it waits" if len(actors) == 1 else "they wait"
    return Finding(
        "late",
        f"{names_of(actors)} {'is' if len(actors) == 1 else 'are'} always late for {communicator}",
        actors,
        communicator,
        [
            f"In the last {seconds:.0f} s, the other ranks wait {others:.0%} of the time, and {it} {own:.0%}.",
            "The delay arises outside the library: check the computation, the input pipeline and the host's load.",
        ],
        {"seconds": seconds, "share_waited": own, "share_waited_by_others": round(others, 2)},
    )
