"""Which jobs share links, which of them is served first, and whose turn it is among those without a rate."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence

from leveller.core.contention import links_of
from leveller.core.model import Flow, Levels

__all__ = ["first_jobs", "rivals_of", "turns"]

_TURN_SECONDS = 2.0


def rivals_of(flows: Sequence[Flow]) -> dict[str, set[str]]:
    """Returns for each job with flows the other jobs on its links."""
    on_link: dict[str, set[str]] = {}
    for flow in flows:
        for link in links_of(flow):
            on_link.setdefault(link, set()).add(flow.job)
    meets: dict[str, set[str]] = {}
    for sharing in {frozenset(each) for each in on_link.values()}:
        for job in sharing:
            meets.setdefault(job, set()).update(sharing)
    return {job: others - {job} for job, others in meets.items()}


def first_jobs(flows: Sequence[Flow], levels: Levels) -> set[str]:
    """Returns the jobs whose flows are above those of all other jobs on each of their links."""
    on_link: dict[str, dict[str, list[int]]] = {}
    for flow in flows:
        level = levels.of.get(flow.id, 0)
        for link in links_of(flow):
            on_link.setdefault(link, {}).setdefault(flow.job, []).append(level)
    first = {flow.job for flow in flows}
    for jobs in on_link.values():
        if len(jobs) > 1:
            top, second, *_ = sorted(jobs, key=lambda job: -max(jobs[job]))
            first -= jobs.keys() - ({top} if min(jobs[top]) > max(jobs[second]) else set())
    return first


def turns(rivals: Mapping[str, set[str]], now: float) -> set[str]:
    """Returns the jobs that go first now if they have no rate, so that they cannot starve.

    Each turn is drawn by lot, so that a job wins an equal share of them, and never together with a rival.
    """
    turn = int(now / _TURN_SECONDS)
    lots = {job: hashlib.blake2b(f"{turn} {job}".encode(), digest_size=8).digest() for job in rivals}
    return {job for job, others in rivals.items() if all(lots[job] < lots[other] for other in others)}
