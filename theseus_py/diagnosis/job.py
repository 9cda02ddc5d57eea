"""The evidence by communicator, and the form and wording of a finding."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from theseus_py.diagnosis.evidence import Call, Evidence, Member, Process, host_label
from theseus_py.finding import Finding as Listed
from theseus_py.finding import Severity

__all__ = ["Actor", "Communicator", "Finding", "Job", "call_text", "listed", "names_of", "ranks_text"]

_SILENT_SECONDS = 2.0  # twenty heartbeats
_CLOSING_SECONDS = 10.0  # in which an ending program closes all its communicators
_MOST_NAMED = 4
_MOST_RANGES = 8


@dataclass(eq=False)
class Actor:
    """A process on its host. Waits pass from one communicator to the next through processes."""

    host: str
    process: Process

    @property
    def is_stopped(self) -> bool:
        return self.process.stopped or self.process.silent >= _SILENT_SECONDS

    @cached_property
    def main(self) -> Member:
        """Its rank in its largest communicator, by which users know it."""
        last = min(each.ended or 0.0 for each in self.process.members)
        # After a recovery, a rank may have another number than in the communicators that it has closed.
        recent = (m for m in self.process.members if not m.closed or (m.ended or 0.0) <= last + _CLOSING_SECONDS)
        return max(recent, key=lambda each: each.ranks)

    @cached_property
    def history(self) -> list[tuple[Member, Call]]:
        """Its last calls on all communicators, oldest first and without gaps."""
        members = self.process.members
        complete = max(each.calls_from for each in members)
        calls = [(each, call) for each in members for call in each.calls if call.order >= complete]
        return sorted(calls, key=lambda each: each[1].order)

    @property
    def idle(self) -> float:
        """Seconds since it last entered a call."""
        return self.history[-1][1].age if self.history else float("inf")

    def __str__(self) -> str:
        return f"rank {self.main.rank} (host {self.host}, pid {self.process.pid})"


@dataclass(eq=False)
class Communicator:
    """A communicator with the ranks that were reported."""

    id: str
    name: str
    ranks: int
    members: dict[int, tuple[Actor, Member]] = field(default_factory=dict)

    @property
    def failure(self) -> str:
        return next((member.failure for _, member in self.members.values() if member.failure), "")

    def __str__(self) -> str:
        name = f"'{self.name}' ({self.id[:8]}, " if self.name else f"{self.id[:8]} ("
        return f"communicator {name}{self.ranks} ranks)"


@dataclass
class Finding:
    """One cause. `summary` is a sentence, and each of `details` another; `facts` are further fields for JSON."""

    kind: str
    summary: str
    actors: Sequence[Actor] = ()
    communicator: Communicator | None = None
    details: list[str] = field(default_factory=list)
    facts: dict[str, Any] = field(default_factory=dict)

    def listed(self, severity: Severity) -> Listed:
        return listed(self.kind, severity, self.summary, self.actors)


def listed(kind: str, severity: Severity, text: str, actors: Sequence[Actor]) -> Listed:
    """Returns an entry of the job's list of findings. It has a host if all the processes share one."""
    hosts = {each.host for each in actors}
    ranks = tuple(each.main.rank for each in actors[:_MOST_RANGES])
    return Listed(kind, severity, text, hosts.pop() if len(hosts) == 1 else "", ranks=ranks)


class Job:
    """All processes and communicators that the agents have reported."""

    def __init__(self, evidence: Evidence) -> None:
        self.actors = [
            Actor(host_label(host.host, host.name), each)
            for host in evidence.hosts
            for each in host.processes
            if each.members
        ]
        self.actors.sort(key=lambda each: each.main.rank)
        self.communicators: dict[str, Communicator] = {}
        for actor in self.actors:
            for member in actor.process.members:
                new = Communicator(member.communicator, member.name, member.ranks)
                self.communicators.setdefault(new.id, new).members[member.rank] = actor, member

    def last_call_text(self, actor: Actor) -> str:
        """Returns a sentence about what a process did last."""
        if not actor.history:
            return f"Rank {actor.main.rank} has made no call yet."
        member, call = actor.history[-1]
        where = self.communicators[member.communicator]
        return f"The last call of rank {actor.main.rank} began {call.age:.1f} s ago: {call_text(call)} on {where}."


def call_text(call: Call) -> str:
    """Describes a call, as in "request 7, AllReduce of 10 float32"."""
    if call.request:
        return f"request {call.request}, {call.collective}"
    peer = "any rank" if call.peer < 0 else f"rank {call.peer}"
    return f"send of {call.count} bytes to {peer}" if call.kind == "send" else f"recv of {call.count} bytes from {peer}"


def names_of(actors: Sequence[Actor]) -> str:
    """Names processes, with their hosts if they are few."""
    if len(actors) > _MOST_NAMED:
        return ranks_text(each.main.rank for each in actors)
    return " and ".join(map(str, actors))


def ranks_text(ranks: Iterable[int]) -> str:
    """Names ranks by ranges, as in "ranks 0-3, 7"."""
    ranges: list[list[int]] = []
    ordered = sorted(set(ranks))
    for rank in ordered:
        if ranges and ranges[-1][1] + 1 == rank:
            ranges[-1][1] = rank
        else:
            ranges.append([rank, rank])
    text = ", ".join(str(low) if low == high else f"{low}-{high}" for low, high in ranges[:_MOST_RANGES])
    more = f", ... ({len(ordered)} in all)" if len(ranges) > _MOST_RANGES else ""
    return f"rank{'' if len(ordered) == 1 else 's'} {text}{more}"
