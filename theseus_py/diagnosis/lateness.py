"""Finds the ranks that the others keep waiting for.

The ranks of a communicator keep pace with each other, so the time that one spends outside calls is time that the others
spend waiting. A late rank is therefore the one that waits least. Counting a process's waits on all its communicators
clears a rank that is late only because it waits elsewhere. A slow NIC makes all ranks wait alike.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from statistics import median

from theseus_py.diagnosis.evidence import HISTORY_SECONDS, Sample
from theseus_py.diagnosis.job import Actor, Communicator, Finding, Job, names_of

__all__ = ["SHORTEST_WINDOW", "is_undecided", "late_ranks"]

# A rank is always late if it is late in each third of a window. The longer windows are for long iterations.
_WINDOWS = (HISTORY_SECONDS / 16, HISTORY_SECONDS / 4, HISTORY_SECONDS)
SHORTEST_WINDOW = _WINDOWS[0]
_PARTS = 3
_LEAST_GAP = 0.15  # of the time, between the waits of the late ranks and those of all others


def _at(samples: Sequence[Sample], age: float) -> tuple[float, float] | None:
    """Returns the seconds waited and the calls made until that age; None before the first sample."""
    for old, new in pairwise(samples):
        if old.age >= age >= new.age and old.age > new.age:
            part = (old.age - age) / (old.age - new.age)
            return old.waited + part * (new.waited - old.waited), old.calls + part * (new.calls - old.calls)
    return None


def _shares(job: Job, begin: float, end: float) -> dict[Actor, float]:
    """Returns the share of the time between two ages that each process has waited, if it has made calls then."""
    shares = {}
    for actor in job.actors:
        before, after = _at(actor.process.samples, begin), _at(actor.process.samples, end)
        if before is not None and after is not None and after[1] > before[1]:
            threads = max(Counter(each.communicator for each in actor.process.members).values())
            shares[actor] = min(1.0, (after[0] - before[0]) / (begin - end) / threads)
    return shares


def _late(job: Job, begin: float, end: float) -> dict[Actor, Communicator]:
    """Returns the processes that others have waited for between two ages, and that have not waited for a later one."""
    shares = _shares(job, begin, end)
    late: dict[Actor, Communicator] = {}
    waiting: set[Actor] = set()
    for communicator in sorted(job.communicators.values(), key=lambda each: each.ranks):
        members = communicator.members.values()
        active = {actor for actor, member in members if member.calls and member.calls[-1].age <= begin}
        ranked = sorted(active & shares.keys(), key=shares.__getitem__)
        gaps = [(shares[ranked[count]] - shares[ranked[count - 1]], count) for count in range(1, len(ranked) // 2 + 1)]
        gap, count = max(gaps, default=(0.0, 0))
        if gap >= _LEAST_GAP:
            late |= dict.fromkeys(ranked[:count], communicator)
            waiting.update(ranked[count:])
    return {actor: communicator for actor, communicator in late.items() if actor not in waiting}


def late_ranks(job: Job) -> list[Finding]:
    """Returns a finding for each communicator with ranks that are always late."""
    for window in _WINDOWS:
        parts = [_late(job, window * (part + 1) / _PARTS, window * part / _PARTS) for part in range(_PARTS)]
        always: dict[Communicator, list[Actor]] = {}
        for actor in job.actors:
            if all(actor in part for part in parts):
                always.setdefault(parts[0][actor], []).append(actor)
        if always:
            shares = _shares(job, window, 0.0)
            return [_finding(communicator, actors, shares, window) for communicator, actors in always.items()]
    return []


def is_undecided(job: Job, asked: float = 0.0) -> bool:
    """Whether the samples are too few, or a rank has only just become late and has been so for `asked` seconds."""
    samples = [each.process.samples for each in job.actors]
    too_few = any(each and each[0].age < SHORTEST_WINDOW for each in samples)
    length = SHORTEST_WINDOW / _PARTS
    parts = [set(_late(job, length * (part + 1), length * part)) for part in range(max(1, round(asked / length)))]
    return too_few or bool(set.intersection(*parts))


def _finding(communicator: Communicator, actors: list[Actor], shares: dict[Actor, float], window: float) -> Finding:
    members = {actor for actor, _ in communicator.members.values()}
    others = median(shares[actor] for actor in (members & shares.keys()) - set(actors))
    own = max(shares[actor] for actor in actors)
    it = "it waits" if len(actors) == 1 else "they wait"
    return Finding(
        "late",
        f"{names_of(actors)} {'is' if len(actors) == 1 else 'are'} always late for {communicator}",
        actors,
        communicator,
        [
            f"In the last {window:.0f} s, the other ranks wait {others:.0%} of the time, and {it} {own:.0%}.",
            "The delay arises outside the library: check the computation, the input pipeline and the host's load.",
        ],
        {"seconds": window, "share_waited": round(own, 2), "share_waited_by_others": round(others, 2)},
    )
