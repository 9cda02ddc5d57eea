"""Finds the ranks that are lost and their replacements, from the hosts' pulses. Pure.

A process that ends is not lost for that: every job ends so. It is lost if the job goes on without it. That is so when
nobody has its communicator any more, and a process that it has left behind makes calls after getting a new one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from theseus_py.agent.recording.messages import Process
from theseus_py.record import Event

__all__ = ["Change", "Roster"]

_SILENT_SECONDS = 4.0  # without a pulse, after which a host may be gone
_CALLING_SECONDS = 1.5  # a pulse that comes so long after a process was last seen shows calls after its end
_SLACK_SECONDS = 0.25  # for the time that pulses travel
_UNSEEN_SECONDS = 0.5  # from a process's last pulse to its end, on average
_SAME_SECONDS = 1.5  # by which two voters may date a change differently


@dataclass
class _Known:
    host: str
    process: Process
    main: str  # the last one that it had
    first_seen: float
    last_seen: float
    has_ended: bool = False
    is_explained: bool = False  # it has been told as a replacement


@dataclass(frozen=True)
class Change:
    """A rank of a host was lost, or has joined, at a Unix time."""

    has_joined: bool
    host: str
    rank: int
    time: float


class Roster:
    """The processes of all hosts. Times are on one monotonic clock.

    A change is returned until its event is heard, whoever has told it, so a new leader continues the last one's work.
    """

    def __init__(self) -> None:
        self._known: dict[int, _Known] = {}
        self._by_host: dict[str, set[int]] = {}
        self._vacant_since: list[float] = []  # Unix seconds
        self.epoch = 0.0  # the Unix time at which the monotonic clock was 0

    def take(self, host: str, processes: Sequence[Process], now: float) -> None:
        """Takes in a host's pulse."""
        nonces = {each.nonce for each in processes}
        for nonce in (self._by_host.get(host, set()) - nonces) & self._known.keys():
            self._known[nonce].has_ended = True
        self._by_host[host] = nonces
        for each in processes:
            if (known := self._known.get(each.nonce)) is None:
                known = self._known[each.nonce] = _Known(host, each, "", now - each.age, now)
            known.process, known.main, known.last_seen, known.has_ended = each, each.main or known.main, now, False

    def changes(self, now: float) -> list[Change]:
        """Returns what has not been told."""
        living: list[_Known] = []
        gone: list[_Known] = []
        for each in self._known.values():
            (gone if each.has_ended or now > each.last_seen + _SILENT_SECONDS else living).append(each)
        changes = [
            Change(False, each.host, each.process.rank, each.last_seen + _UNSEEN_SECONDS + self.epoch)
            for each in _lost(gone, living)
        ]
        if gone and living:
            # Nobody is left who could go on without these.
            oldest = min(each.first_seen for each in living)
            self._forget([each for each in gone if each.last_seen + _SLACK_SECONDS < oldest])
        if self._vacant_since:
            since = self._vacant_since[0] - self.epoch + _SLACK_SECONDS
            new = [each for each in living if each.first_seen > since and not each.is_explained]
            calling = [each for each in new if each.process.is_calling][: len(self._vacant_since)]
            changes += [Change(True, each.host, each.process.rank, each.first_seen + self.epoch) for each in calling]
        return changes

    def hear(self, event: Event, names: Mapping[str, str]) -> None:
        """Notes an event `lost` or `joined`, which may be older than all that it knows. `names` are the hosts'."""
        at = event.time - self.epoch
        there = [each for each in self._known.values() if names.get(each.host) == event.host]
        there.sort(key=lambda each: each.process.rank != event.rank)
        if event.what == "lost":
            self._vacant_since = sorted([*self._vacant_since, event.time - _UNSEEN_SECONDS])
            its = [each for each in there if each.process.rank == event.rank]
            self._forget([each for each in its if abs(each.last_seen + _UNSEEN_SECONDS - at) < _SAME_SECONDS][:1])
            return
        del self._vacant_since[:1]
        for each in there:
            if not each.is_explained and abs(each.first_seen - at) < _SAME_SECONDS:
                each.is_explained = True
                return

    def release(self, hosts: Collection[str]) -> None:
        """Forgets the processes of these hosts."""
        self._forget([each for each in self._known.values() if each.host in hosts])

    def _forget(self, gone: Sequence[_Known]) -> None:
        for each in gone:
            del self._known[each.process.nonce]


def _lost(gone: Sequence[_Known], living: Sequence[_Known]) -> list[_Known]:
    if not gone:
        return []
    in_use = {each.process.main for each in living}
    heard = Counter(each.process.newest for each in living)
    # A silent host may only lack its agent, unless the others' communicators are complete without it.
    is_complete = all(heard[each.process.newest] >= each.process.newest_ranks for each in living)
    calling = [each for each in living if each.process.is_calling]

    def goes_on_without(ended: _Known) -> bool:
        return any(
            each.first_seen <= ended.last_seen + _SLACK_SECONDS
            and each.last_seen >= ended.last_seen + _CALLING_SECONDS
            and each.last_seen - each.process.newest_age > max(ended.last_seen - _SLACK_SECONDS, each.first_seen)
            for each in calling
        )

    return [
        each for each in gone if each.main not in in_use and (each.has_ended or is_complete) and goes_on_without(each)
    ]
