"""All findings about a job, as text and as plain data."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import msgspec

from theseus_py.diagnosis.evidence import Evidence
from theseus_py.diagnosis.job import Actor, Communicator, Finding, Job
from theseus_py.diagnosis.lateness import late_ranks
from theseus_py.diagnosis.mismatch import mismatch_in
from theseus_py.diagnosis.network import cause_finding, cause_text, slow_nic_finding
from theseus_py.diagnosis.waits import HANG_SECONDS, WaitGraph
from theseus_py.finding import VERDICT_KINDS, WAIT_KINDS
from theseus_py.finding import Finding as Listed

__all__ = ["Verdict", "holding_up", "judge"]

_FORMAT_VERSION = 1
_NOTABLE_SECONDS = 0.1  # a wait without progress for this long may be the start of a hang


@dataclass(frozen=True)
class Verdict:
    """The causes that hold a job up, the most severe first. `notes` say what could not be examined."""

    findings: list[Finding]
    notes: list[str]
    undecided: bool  # later evidence may show more: a wait has only just begun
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
    job = Job(evidence.living())
    findings = [_failure(each) for each in job.communicators.values() if each.failure]
    findings += _waits(job)
    if evidence.unanswered:
        findings.append(_no_answer(evidence))
    findings += [_of_part(each) for each in evidence.listed if each.severity == "fault" and (each.nic or each.gpu)]
    findings += [slow_nic_finding(each) for each in evidence.slow_nics]
    findings += filter(None, map(cause_finding, evidence.causes))
    findings += late_ranks(job, (each for host in evidence.hosts for each in host.late))
    waits = (wait for actor in job.actors for member in actor.process.members for wait in member.waits)
    may_hang = any(wait.stalled > _NOTABLE_SECONDS + asked and wait.seconds < HANG_SECONDS for wait in waits)
    undecided = (may_hang and not any("waiting" in each.facts for each in findings)) or (
        not findings and any(each.open for each in evidence.causes)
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
    late = {("late", (each.rank,)) for host in evidence.hosts for each in host.late}  # findings already
    for each in (each for each in evidence.listed if (each.kind, each.ranks) not in late):
        if each.kind in VERDICT_KINDS:
            yield f"the first failure: {each.text}."
        elif each.severity == "note" and each.kind not in WAIT_KINDS:
            yield f"{each.text}."
    if evidence.unwatched:
        yield f"the NICs were not examined: {evidence.unwatched}."


def _failure(communicator: Communicator) -> Finding:
    if (mismatch := mismatch_in(communicator)) and mismatch.actors:
        return mismatch
    error = communicator.failure
    return Finding("failed", f"{communicator} has failed: {error}", (), communicator, facts={"error": error})


def _waits(job: Job) -> list[Finding]:
    """The real NCCL does not compare the ranks' calls, so there a mismatch shows as a hang."""
    waits = WaitGraph(job).findings()
    hung = {each.communicator: None for each in waits if each.communicator and not each.communicator.failure}
    return list(filter(None, map(mismatch_in, hung)))[:1] or waits


def holding_up(evidence: Evidence) -> list[Listed]:
    """Returns the causes of long waits, for the job's list."""
    waits = _waits(Job(evidence.living()))
    if evidence.unanswered and any(each.kind == "unreported" for each in waits):
        host = evidence.unanswered[0] if len(evidence.unanswered) == 1 else ""
        return [Listed("no_answer", WAIT_KINDS["no_answer"], _no_answer(evidence).summary, host)]
    return [each.listed(WAIT_KINDS.get(each.kind, "failure")) for each in waits]


def _no_answer(evidence: Evidence) -> Finding:
    hosts = ", ".join(evidence.unanswered[:8]) + (", ..." if len(evidence.unanswered) > 8 else "")
    summary = f"no answer from the agent of {hosts}: the host is down or cut off, or its agent is stopped"
    return Finding("no_answer", summary, facts={"hosts": list(evidence.unanswered)})


def _of_part(found: Listed) -> Finding:
    return Finding(found.kind, found.text, facts={"host": found.host, "nic": found.nic, "gpu": found.gpu})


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
