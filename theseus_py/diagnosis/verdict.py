"""All findings about a job, as text and as plain data."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import msgspec

from theseus_py.diagnosis.evidence import Call, Evidence
from theseus_py.diagnosis.job import Actor, Communicator, Finding, Job, call_text, names_of
from theseus_py.diagnosis.lateness import is_undecided, late_ranks
from theseus_py.diagnosis.network import cause_finding, cause_text, slow_nic_finding
from theseus_py.diagnosis.waits import HANG_SECONDS, WaitGraph

__all__ = ["Verdict", "judge"]

_FORMAT_VERSION = 1
_NOTABLE_SECONDS = 0.1  # a wait without progress for this long may be the start of a hang


@dataclass(frozen=True)
class Verdict:
    """The causes that hold a job up, the most severe first. `notes` say what could not be examined."""

    findings: list[Finding]
    notes: list[str]
    undecided: bool  # later evidence may show more: a wait or a delay has only just begun
    hosts: int
    processes: int
    communicators: int

    def lines(self) -> Iterator[str]:
        """Yields the text for a terminal."""
        if not self.findings:
            counts = f"hosts: {self.hosts}, processes: {self.processes}, communicators: {self.communicators}"
            yield f"Nothing holds the job up ({counts})."
        for finding in self.findings:
            yield finding.summary[0].upper() + finding.summary[1:]
            yield from (f"  {each[0].upper()}{each[1:]}" for each in finding.details)
        yield from (f"Note: {each}" for each in self.notes)

    def to_data(self) -> dict[str, Any]:
        """Returns what `--json` prints."""
        return {
            "version": _FORMAT_VERSION,
            "healthy": not self.findings,
            "hosts": self.hosts,
            "processes": self.processes,
            "communicators": self.communicators,
            "findings": [_finding_data(each) for each in self.findings],
            "notes": self.notes,
        }


def judge(evidence: Evidence, asked: float = 0.0) -> Verdict:
    """Returns what holds the job up.

    `asked`: the seconds since the first look. A healthy job always has waits that have only just begun, so only those
    that were there at the first look leave the verdict undecided.
    """
    job = Job(evidence)
    findings = [_failure(each) for each in job.communicators.values() if _failure_of(each)]
    findings += WaitGraph(job).findings()
    if evidence.unanswered:
        hosts = ", ".join(evidence.unanswered[:8]) + (", ..." if len(evidence.unanswered) > 8 else "")
        summary = f"no answer from the agent of {hosts}: the host is down or cut off, or its agent is stopped"
        findings.append(Finding("no_answer", summary, facts={"hosts": list(evidence.unanswered)}))
    findings += [slow_nic_finding(each) for each in evidence.slow_nics]
    findings += filter(None, map(cause_finding, evidence.causes))
    findings += late_ranks(job)
    waits = (wait for actor in job.actors for member in actor.process.members for wait in member.waits)
    may_hang = any(wait.stalled > _NOTABLE_SECONDS + asked and wait.seconds < HANG_SECONDS for wait in waits)
    undecided = (may_hang and not any("waiting" in each.facts for each in findings)) or (
        not findings and (is_undecided(job, asked) or any(each.open for each in evidence.causes))
    )
    return Verdict(
        findings, list(_notes(evidence, job)), undecided, len(evidence.hosts), len(job.actors), len(job.communicators)
    )


def _notes(evidence: Evidence, job: Job) -> Iterator[str]:
    if not job.actors:
        yield "no rank has a communicator of several ranks at the moment."
    if unlisted := sum(each.process.unlisted for each in job.actors):
        yield f"{unlisted} ranks were not examined, because their processes have too many communicators."
    for cause in (each for each in evidence.causes if cause_finding(each) is None):
        yield f"{cause_text(cause)}.{' Probes are under way.' if cause.open else ''}"
    if evidence.unwatched:
        yield f"the NICs were not examined: {evidence.unwatched}."


def _failure_of(communicator: Communicator) -> str:
    return next((member.failure for _, member in communicator.members.values() if member.failure), "")


def _failure(communicator: Communicator) -> Finding:
    """Names the minority of the first request in which the ranks' calls differ, if there is one."""
    failure = _failure_of(communicator)
    by_request: dict[int, dict[str, list[tuple[Actor, Call]]]] = defaultdict(lambda: defaultdict(list))
    for actor, member in communicator.members.values():
        for call in (each for each in member.calls if each.request):
            by_request[call.request][call.collective].append((actor, call))
    for request in sorted(by_request):
        most, *others = sorted(by_request[request].values(), key=len, reverse=True)
        if others and len(most) > len(others[0]):
            actors = [actor for group in others for actor, _ in group]
            summary = f"{names_of(actors)} made another call than the other ranks of {communicator}"
            details = [f"{call_text(others[0][0][1])}, instead of {call_text(most[0][1])}.", f"The error: {failure}"]
            return Finding("mismatch", summary, actors, communicator, details, {"request": request, "error": failure})
    return Finding("failed", f"{communicator} has failed: {failure}", (), communicator, facts={"error": failure})


def _finding_data(finding: Finding) -> dict[str, Any]:
    where = finding.communicator
    return {
        "kind": finding.kind,
        "summary": finding.summary,
        "details": finding.details,
        "ranks": [_actor_data(each, where) for each in finding.actors],
        "communicator": None if where is None else {"id": where.id, "name": where.name, "ranks": where.ranks},
        **finding.facts,
    }


def _actor_data(actor: Actor, where: Communicator | None) -> dict[str, Any]:
    inside = (each.rank for each in actor.process.members if where is not None and each.communicator == where.id)
    last = None
    if actor.history:
        member, call = actor.history[-1]
        last = {"communicator": member.communicator, **msgspec.structs.asdict(call)}
        del last["order"]
    return {
        "rank": actor.main.rank,
        "rank_in_communicator": next(inside, None),
        "host": actor.host,
        "pid": actor.process.pid,
        "last_call": last,
    }
