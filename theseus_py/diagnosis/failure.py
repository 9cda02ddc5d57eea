"""Finds the first failure of a job, from evidence that includes ended processes and closed communicators.

One failure causes many: peers get errors, and the launcher stops the other ranks. The cause is the oldest, and among
those of about the same age the one that is least often a consequence.
"""

from __future__ import annotations

import math
import re
import signal
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from theseus_py.diagnosis.evidence import Call, Evidence, Member
from theseus_py.diagnosis.job import Actor, Job, call_text, listed, names_of
from theseus_py.diagnosis.mismatch import mismatch_in
from theseus_py.diagnosis.waits import HANG_SECONDS, has_entered
from theseus_py.finding import Finding

__all__ = ["first_failure", "is_error"]

_BY_THE_PROGRAM = ("this communicator was aborted", "this communicator was revoked")
# An error that only reports another rank's end (docs/reference/rank-endings.md).
_DEPARTURE = re.compile(r"rank (\d+) \([^)]*\) (\w+ its communicator|exited with|ended abruptly|has ended)")
_STOPS = (-signal.SIGTERM, -signal.SIGINT, -signal.SIGHUP)
_SKEW_SECONDS = 0.25  # by which the hosts' reports may be apart
_TOGETHER_SECONDS = 1.0
_NOTICED_SECONDS = 30.0  # in which a launcher stops the others after a rank's death


class _Failure(NamedTuple):
    age: float
    actor: Actor
    member: Member | None = None  # that has got an error; None: the process has ended or left


def is_error(failure: str) -> bool:
    """Whether a communicator's failure is one that the program has not asked for."""
    return bool(failure) and not failure.startswith(_BY_THE_PROGRAM)


def first_failure(evidence: Evidence, held_up: Finding | None = None, since: float = math.inf) -> Finding | None:
    """Returns None if nothing has failed for certain in the last `since` seconds.

    `held_up` is what the job was last found to wait for, if it has made no progress since.
    """
    job = Job(evidence)
    failures = [each for each in _failures(job) if each.age <= since]
    if not failures:
        return None
    # These may have called _exit at their end, so they count only shortly before a certain failure.
    since = min(since, max(each.age for each in failures) + _NOTICED_SECONDS)
    vanished = (each for each in job.actors if each.process.status is None and not each.main.closed)
    known = {each.actor for each in failures if each.member is None}
    failures += [_Failure(age, a) for a in vanished if a not in known and (age := a.process.ended) and age <= since]
    first = max(failures, key=_precedence)
    found = _explained(job, first, held_up)
    text = found.text
    if alike := sum(_is_alike(each, first) for each in failures) if found.kind == "died" else 0:
        text += f"; {alike} more ended alike within a second"
    if evidence.unanswered and found.kind not in ("mismatch", "hang"):
        text += f"; {_hosts_text(evidence.unanswered)} did not answer, and may have failed earlier"
        if not _is_crash(first):
            found = msgspec.structs.replace(found, host="", ranks=())
    return msgspec.structs.replace(found, text=text)


def _hosts_text(hosts: tuple[str, ...]) -> str:
    return f"host {hosts[0]}" + (f" and {len(hosts) - 1} more" if len(hosts) > 1 else "")


def _failures(job: Job) -> Iterator[_Failure]:
    needed = _needed(job)
    for actor in job.actors:
        for member in (each for each in actor.process.members if is_error(each.failure)):
            gone = _DEPARTURE.search(member.failure)
            if gone and (its := job.communicators[member.communicator].members.get(int(gone[1]))):
                needed.add(its[0])
            else:
                yield _Failure(member.ended or 0.0, actor, member)
    for actor in job.actors:
        process = actor.process
        # A program may close its communicators long before it exits, and its peers fail from then on.
        left = [each.ended for each in process.members if each.ended is not None and not is_error(each.failure)]
        if actor in needed and len(left) == len(process.members):
            yield _Failure(min(left), actor)
        elif process.ended is not None and (process.status or actor in needed):
            yield _Failure(process.ended, actor)


def _needed(job: Job) -> set[Actor]:
    """Returns the processes that lack a collective which another has entered."""
    needed: set[Actor] = set()
    for communicator in job.communicators.values():
        members = communicator.members.values()
        newest = max((call.request for _, member in members for call in member.calls), default=0)
        needed.update(actor for actor, member in members if _lacks(member, newest))
    return needed


def _lacks(member: Member, request: int) -> bool:
    """Sends and receives may have pushed a rank's last collective out of its recorded calls."""
    is_known = not member.calls_from or any(call.request for call in member.calls)
    return bool(request) and is_known and not has_entered(member, request)


def _is_crash(failure: _Failure) -> bool:
    """Whether it is no consequence: launchers stop the survivors, and PyTorch aborts those that get an error."""
    status = failure.actor.process.status or 0
    return failure.member is None and status < 0 and status not in (*_STOPS, -signal.SIGABRT)


def _precedence(failure: _Failure) -> float:
    if failure.member is not None:
        return failure.age + _SKEW_SECONDS
    has_vanished = failure.actor.process.ended is not None and failure.actor.process.status is None
    return failure.age + 2 * _SKEW_SECONDS * (has_vanished or _is_crash(failure))


def _is_alike(one: _Failure, first: _Failure) -> bool:
    is_same = one.member is None and one.actor.process.status == first.actor.process.status
    return is_same and one.actor is not first.actor and abs(one.age - first.age) < _TOGETHER_SECONDS


def _explained(job: Job, first: _Failure, held_up: Finding | None) -> Finding:
    actor, member = first.actor, first.member
    what, last = _described(job, first)
    if last and (mismatch := mismatch_in(job.communicators[last[0].communicator])):
        return mismatch.listed("failure")
    where = last and f"{call_text(last[1])} on {job.communicators[last[0].communicator]}"
    if held_up and member is None and actor.main.rank in held_up.ranks:
        held_up = None
    elif not held_up and last and (absent := _absent(job, *last, first.age)):
        held_up = listed("not_entered", "note", f"{names_of(absent)} has not entered {where}", absent)
    is_stopped = member is None and actor.process.status in _STOPS
    # A kill or a preemption may come during a checkpoint, which looks like a hang.
    if held_up and (held_up.severity == "failure" or not (is_stopped or _is_crash(first))):
        return msgspec.structs.replace(held_up, kind="hang", severity="failure", text=f"{held_up.text}; then {what}")
    if held_up:
        what += f"; the job was waiting: {held_up.text}"
    elif where:
        what += f"; {'its' if member is None else 'the'} last call was {where}"
    if member is not None:
        return listed("failed", "failure", f"on {actor}, {what}", [actor])
    return Finding("terminated", "failure", what) if is_stopped else listed("died", "failure", what, [actor])


def _described(job: Job, first: _Failure) -> tuple[str, tuple[Member, Call] | None]:
    """Returns what has happened, and in which call."""
    actor, member = first.actor, first.member
    if member is None:
        return f"{actor} {_ending_text(actor)}", actor.history[-1] if actor.history else None
    communicator = job.communicators[member.communicator]
    # All ranks get the error, also one that has not come to the call.
    calls = [(its, its.calls[-1]) for _, its in communicator.members.values() if its.calls]
    last = max(calls, key=lambda each: (each[1].request, each[0] is member), default=None)
    return f"{communicator} failed: {member.failure.partition('; diagnosis: ')[0]}", last


def _absent(job: Job, member: Member, call: Call, failed: float) -> list[Actor]:
    """Returns the processes that a call had long waited for when the job failed."""
    members = job.communicators[member.communicator].members.values()
    return [actor for actor, each in members if call.age - failed >= HANG_SECONDS and _lacks(each, call.request)]


def _ending_text(actor: Actor) -> str:
    status = actor.process.status
    if actor.process.ended is None:
        return "closed its communicators while other ranks needed it"
    if status is None:
        return "died: it was killed, crashed or called _exit"
    if status >= 0:
        return f"exited with status {status}" + ("" if status else " while other ranks needed it")
    name = next((each.name for each in signal.Signals if each == -status), f"signal {-status}")
    if status in _STOPS:
        return f"was stopped by {name}, which a user, scheduler or launcher sends"
    return f"was killed by {name}" + (", which the out-of-memory killer also sends" if name == "SIGKILL" else "")
