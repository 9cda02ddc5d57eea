"""Follows long waits to their causes.

The ranks that wait for the same thing form a barrier, which lacks some processes. Such a process may itself wait at
another barrier. The causes are the processes that wait for nothing, and the cycles. In a cycle, the cause is the
process that has left its usual order of calls, or else the one that differs from the most others.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from theseus_py.diagnosis.evidence import Call, Member, Wait
from theseus_py.diagnosis.job import Actor, Communicator, Finding, Job, call_text, names_of, ranks_text

__all__ = ["HANG_SECONDS", "WaitGraph", "has_entered"]

HANG_SECONDS = 2.0  # a shorter wait is no finding
_FOLLOWED_SECONDS = HANG_SECONDS / 2  # a rank may come to its wait later than those that wait for it
_CLOCK_SLACK = 0.3  # the ages of calls are coarse
_REQUEST_IDS = 1 << 32
_NEED_ALL = ("AllReduce", "AllGather", "ReduceScatter", "AllToAll")  # no rank finishes before all have entered


@dataclass(eq=False)
class _Barrier:
    communicator: Communicator
    request: int  # 0: transfers of one rank, or a split
    derives: bool
    waiters: list[tuple[Actor, Member, Wait]] = field(default_factory=list)
    lacks: dict[Actor, int] = field(default_factory=dict)  # with its rank
    unreported: list[int] = field(default_factory=list)

    @property
    def seconds(self) -> float:
        return max(wait.seconds for _, _, wait in self.waiters)

    @property
    def stalled(self) -> float:
        return min(wait.stalled for _, _, wait in self.waiters)

    def __str__(self) -> str:
        if self.derives:
            return f"the split or grow of {self.communicator}"
        if not self.request:
            member = self.waiters[0][1]
            transfers = [call for call in member.calls if not call.request and call.peer in self.waiters[0][2].peers]
            what = f" ({call_text(transfers[-1])})" if transfers else ""
            return f"the other end of a transfer{what} of rank {member.rank} of {self.communicator}"
        calls = (call for _, member, _ in self.waiters for call in member.calls if call.request == self.request)
        call = next(calls, None)
        what = "" if call is None else f" ({call.collective})"
        return f"request {self.request}{what} of {self.communicator}"


def _request_of(member: Member, wait: Wait) -> int:
    if wait.request or wait.derives or not member.calls:
        return wait.request
    return member.calls[-1].request if member.calls[-1].kind == "AllToAllV" else 0


def _last_request(member: Member) -> int:
    return next((call.request for call in reversed(member.calls) if call.request), 0)


def has_entered(member: Member, request: int) -> bool:
    """Whether a rank has come to a collective. The numbers of requests wrap around."""
    reached = [_last_request(member), *(wait.request for wait in member.waits if wait.request)]
    return any((each - request) % _REQUEST_IDS < _REQUEST_IDS // 2 for each in reached)


def _implied_waits(communicator: Communicator) -> Iterator[tuple[Actor, Member, Wait]]:
    """A rank of the real NCCL may show no wait, but cannot have finished a collective that another has not entered."""
    profiled = (member for _, member in communicator.members.values() if member.profiled)
    # Sends and receives may have pushed a rank's last collective out of its recorded calls.
    members = [member for member in profiled if _last_request(member) or not member.calls_from]
    if not members:
        return
    last = members[0]
    for member in members:
        last = last if has_entered(member, _last_request(last)) else member
    # While an earlier call is under way, the ranks differ only in how far ahead they queue calls.
    if any(wait.request and has_entered(last, wait.request) for member in members for wait in member.waits):
        return
    for actor, member in communicator.members.values():
        ahead = (call for call in member.calls if call.kind in _NEED_ALL and not has_entered(last, call.request))
        if not member.waits and (call := next(ahead, None)):
            yield actor, member, Wait(call.age, call.age, call.request)


def _blocks(actor: Actor, member: Member, wait: Wait) -> bool:
    """A receive may stay posted for ever while its process goes on with other calls."""
    if wait.seconds < _FOLLOWED_SECONDS or member.failure:
        return False
    if wait.derives or _request_of(member, wait):
        return True
    return wait.stalled >= _FOLLOWED_SECONDS and actor.idle >= min(wait.seconds, HANG_SECONDS) - _CLOCK_SLACK


def _usual_next(history: Sequence[tuple[Member, Call]]) -> str | None:
    """Returns the communicator of the call that followed the longest earlier repeat of the history's end."""
    steps = [(member.communicator, call.kind) for member, call in history]
    best, found = 0, None
    for end in range(len(steps) - 1, 0, -1):
        length = 0
        while length < end and steps[end - 1 - length] == steps[-1 - length]:
            length += 1
        if length > best:
            best, found = length, steps[end][0]
    return found


def _is_answered(barrier: _Barrier, other: _Barrier) -> bool:
    """Whether two ranks wait in the two ends of one transfer, so that only the network can be at fault."""
    if barrier.request or other.request or barrier.derives or barrier.communicator is not other.communicator:
        return False
    one, two = barrier.waiters[0][1], other.waiters[0][1]
    if not one.calls or not two.calls:
        return False
    mine, theirs = one.calls[-1], two.calls[-1]
    return (mine.peer, theirs.peer) == (two.rank, one.rank) and {mine.kind, theirs.kind} == {"send", "recv"}


class WaitGraph:
    """The barriers of a job, and the processes that they lack."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._waits_at: dict[Actor, list[_Barrier]] = defaultdict(list)
        self._lacked_by: dict[Actor, list[_Barrier]] = defaultdict(list)
        barriers = self._gather()
        for barrier in barriers:
            self._find_lacking(barrier)
        for barrier in barriers:
            if any(_is_answered(barrier, other) for actor in barrier.lacks for other in self._waits_at[actor]):
                barrier.lacks.clear()
        self._barriers = self._downstream(each for each in barriers if each.seconds >= HANG_SECONDS)
        for barrier in self._barriers:
            for actor in barrier.lacks:
                self._lacked_by[actor].append(barrier)

    def _gather(self) -> list[_Barrier]:
        barriers: dict[tuple[str, int, bool, int], _Barrier] = {}
        waits = [(a, m, w) for a in self._job.actors for m in a.process.members for w in m.waits]
        waits += (each for communicator in self._job.communicators.values() for each in _implied_waits(communicator))
        for actor, member, wait in waits:
            if actor.is_stopped or not _blocks(actor, member, wait):
                continue
            request = _request_of(member, wait)
            key = member.communicator, request, wait.derives, -1 if request or wait.derives else member.rank
            new = _Barrier(self._job.communicators[member.communicator], request, wait.derives)
            barriers.setdefault(key, new).waiters.append((actor, member, wait))
            self._waits_at[actor].append(barriers[key])
        return list(barriers.values())

    @staticmethod
    def _find_lacking(barrier: _Barrier) -> None:
        members = barrier.communicator.members
        needed: Iterable[int] = range(barrier.communicator.ranks)
        if not barrier.request and not barrier.derives:
            peers = {peer for _, _, wait in barrier.waiters for peer in wait.peers}
            needed = set(needed) - {barrier.waiters[0][1].rank} if -1 in peers or not peers else peers
        for rank in sorted(needed):
            if rank not in members:
                barrier.unreported.append(rank)
                continue
            actor, member = members[rank]
            if barrier.derives:
                has_come = any(wait.derives for wait in member.waits)
            else:
                has_come = barrier.request != 0 and has_entered(member, barrier.request)
            if actor.is_stopped or not has_come:
                barrier.lacks[actor] = rank

    def _downstream(self, start: Iterable[_Barrier]) -> list[_Barrier]:
        """Returns these barriers and all that they wait for in turn."""
        found = list(start)
        seen = set(found)
        for barrier in found:
            more = {each: None for actor in barrier.lacks for each in self._waits_at[actor] if each not in seen}
            seen.update(more)
            found.extend(more)
        return found

    def _upstream(self, start: Iterable[_Barrier]) -> list[_Barrier]:
        """Returns these barriers and all that wait for them in turn."""
        found = list(dict.fromkeys(start))
        seen = set(found)
        for barrier in found:
            waiters = (actor for actor, _, _ in barrier.waiters)
            more = {each: None for actor in waiters for each in self._lacked_by[actor] if each not in seen}
            seen.update(more)
            found.extend(more)
        return found

    def findings(self) -> list[Finding]:
        """Returns the stopped processes, and the causes of all long waits."""
        found = [self._stopped(actor) for actor in self._job.actors if actor.is_stopped]
        found += self._not_entered()
        found += [self._unreported(each) for each in self._barriers if each.unreported]
        ends = [
            each
            for each in self._barriers
            if each.unreported or not each.lacks or any(not self._waits_at[actor] for actor in each.lacks)
        ]
        explained = set(self._upstream(ends))
        found += self._cycles([each for each in self._barriers if each not in explained])
        stalled = [each for each in ends if not each.lacks and not each.unreported and each.stalled >= HANG_SECONDS]
        return found or [self._stalled(each) for each in stalled]

    def _finding(self, kind: str, summary: str, actors: Sequence[Actor], barrier: _Barrier) -> Finding:
        """Adds who waits, directly and in turn."""
        waiting = sorted(member.rank for _, member, _ in barrier.waiters)
        finding = Finding(kind, summary, actors, barrier.communicator)
        finding.details += [self._job.last_call_text(actor) for actor in actors[:2]]
        finding.details.append(
            f"Waiting there for {barrier.seconds:.1f} s: {ranks_text(waiting)} of that communicator."
        )
        others = self._upstream([barrier, *(each for actor in actors for each in self._lacked_by[actor])])
        held = {actor for each in others for actor, _, _ in each.waiters} - set(actors)
        if further := held - {actor for actor, _, _ in barrier.waiters}:
            finding.details.append(f"Held up in other calls: {ranks_text(each.main.rank for each in further)}.")
        finding.facts = {
            "request": barrier.request or None,
            "seconds": round(barrier.seconds, 1),
            "waiting": waiting,
            "held_up": len(held),
        }
        return finding

    def _first_needed(self, actor: Actor) -> _Barrier:
        """Returns the barrier that a process would come to first."""
        barriers = self._lacked_by[actor]
        usual = _usual_next(actor.history) if len(barriers) > 1 else None
        return min(barriers, key=lambda each: (each.communicator.id != usual, len(each.lacks), each.request))

    def _stopped(self, actor: Actor) -> Finding:
        if actor.process.stopped:
            summary = f"{actor} is stopped by a signal or a debugger; continue it with: kill -CONT {actor.process.pid}"
        else:
            summary = f"{actor} has not run for {actor.process.silent:.1f} s: its process is frozen or starved"
        if not self._lacked_by[actor]:
            return Finding("stopped", summary, [actor], details=[self._job.last_call_text(actor)])
        barrier = self._first_needed(actor)
        member = barrier.communicator.members[barrier.lacks[actor]][1]
        finding = self._finding("stopped", summary, [actor], barrier)
        inside = barrier.request and has_entered(member, barrier.request)
        finding.details.insert(1, f"It has not {'finished' if inside else 'entered'} {barrier}.")
        return finding

    def _not_entered(self) -> Iterator[Finding]:
        absent: dict[_Barrier, list[Actor]] = defaultdict(list)
        for actor in self._job.actors:
            if self._lacked_by[actor] and not self._waits_at[actor] and not actor.is_stopped:
                absent[self._first_needed(actor)].append(actor)
        for barrier, actors in absent.items():
            verb = "has" if len(actors) == 1 else "have"
            yield self._finding("not_entered", f"{names_of(actors)} {verb} not entered {barrier}", actors, barrier)

    def _unreported(self, barrier: _Barrier) -> Finding:
        summary = f"no agent reports {ranks_text(barrier.unreported)}, needed for {barrier}"
        finding = self._finding("unreported", summary, [], barrier)
        finding.details.insert(0, "Such a rank has ended or left the communicator, or its agent does not answer.")
        finding.facts["unreported"] = barrier.unreported
        return finding

    def _stalled(self, barrier: _Barrier) -> Finding:
        who = "all ranks have" if barrier.request else "the peer has"
        summary = f"{who} entered {barrier}, but no data has moved for {barrier.stalled:.1f} s"
        finding = self._finding("stalled", summary, [], barrier)
        peers = {peer for _, _, wait in barrier.waiters for peer in wait.peers if peer >= 0}
        if peers:
            finding.details.append(f"Check the network to {ranks_text(peers)} of that communicator.")
        return finding

    def _cycles(self, barriers: list[_Barrier]) -> Iterator[Finding]:
        """`barriers` all lead to cycles."""
        # Those that no other one waits for are only held up.
        while True:
            lacked = {actor for each in barriers for actor in each.lacks}
            inner = [each for each in barriers if any(actor in lacked for actor, _, _ in each.waiters)]
            if len(inner) == len(barriers):
                break
            barriers = inner
        while barriers:
            finding, barrier = self._cycle(barriers)
            yield finding
            explained = set(self._upstream([barrier]))
            barriers = [each for each in barriers if each not in explained]

    def _cycle(self, barriers: list[_Barrier]) -> tuple[Finding, _Barrier]:
        for barrier in sorted(barriers, key=lambda each: len(each.lacks)):
            if actors := [actor for actor in barrier.lacks if self._has_skipped(actor, barrier)]:
                return self._skipped(actors, barrier), barrier
        first = min(barriers, key=lambda each: len(each.lacks))
        cycle = [each for each in self._downstream([first]) if each in barriers]
        if len(cycle) > 1 and all(len(each.lacks) > len(first.lacks) for each in cycle if each is not first):
            return self._skipped(list(first.lacks), first), first
        actors = sorted({actor for each in cycle for actor in each.lacks}, key=lambda each: each.main.rank)
        finding = self._finding("deadlock", f"deadlock: {names_of(actors)} wait for each other", actors, first)
        finding.details = [f"{names_of(list(each.lacks))} has not entered {each}." for each in cycle[:8]]
        return finding, first

    @staticmethod
    def _has_skipped(actor: Actor, barrier: _Barrier) -> bool:
        """Whether the process usually calls the barrier's communicator where it has now called another."""
        if not actor.history or actor.history[-1][0].communicator == barrier.communicator.id:
            return False
        return _usual_next(actor.history[:-1]) == barrier.communicator.id

    def _skipped(self, actors: list[Actor], barrier: _Barrier) -> Finding:
        verb = "has" if len(actors) == 1 else "have"
        finding = self._finding("skipped", f"{names_of(actors)} {verb} skipped {barrier}", actors, barrier)
        instead = self._waits_at[actors[0]][0]
        finding.details.insert(0, f"Rank {actors[0].main.rank} waits in {instead} instead, which is a deadlock.")
        return finding
