"""Follows the paths that are slow although both NICs are healthy, and concludes what slows them.

Such a path is *marked* when it has stayed slow while both of its ends were fast with others. The mark ends with a fast
probe. Where no probe can tell, because the NICs are busy or too fast, it ends after a backoff, and plans try the path.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from theseus_py.healing.blame import Indices, Nic
from theseus_py.healing.causes import DOUBT_SECONDS, SURVEY_SECONDS, Cause
from theseus_py.healing.layout import rounded_down
from theseus_py.healing.paths import AGAIN_SECONDS, KEPT_SECONDS, MARGIN, STARVED, Path, Paths, Reading

_FOLLOWED = 8  # the paths that are examined at a time; so many marks that no plan can avoid suffice for a trunk
_MOST_MARKED = 64
_FIRST_HOLD_SECONDS = 2 * AGAIN_SECONDS  # a mark lasts this long without a measurement; doubles with each relapse
_LONGEST_HOLD_SECONDS = 64.0
_DWELL_SECONDS = 1.0  # between two changes of what plans avoid
_WORTH_A_CHANGE = 0.6  # a marked path's speed is lowered if it falls to this fraction
_SLOW = 0.6  # a faster path is not worth a mark
_MILD = 0.5  # a faster path or trunk is reported only after DOUBT_SECONDS
_TRUNK_PAIRS = 3  # so many slow pairs of NICs on one rail are more likely one fault than several


@dataclass
class _Mark:
    speed: float
    at: float  # when it was last found slow
    hold: float
    is_used: bool  # by the ranks, and not only by probes
    has_detour: bool  # at that time
    limit: float  # the speed to which it holds its source
    best: float  # the highest rate of its readings
    since: float  # when it was marked, less the length of earlier marks that no fast probe has followed


class SlowPaths:
    """`ids` is 0 where a host has no such NIC."""

    def __init__(self, ids: Indices, paths: Paths) -> None:
        self._ids, self._paths = ids, paths
        self.marked: dict[Path, _Mark] = {}
        self._tried: dict[Path, _Mark] = {}  # the marks that ended without a fast probe, with the time of that
        self.limits: dict[Nic, float] = {}  # the load that plans may put on the sources of marked paths
        self._changed_at = -math.inf
        self._marked_at: dict[int, float] = {}  # by host: when it last had a marked NIC or path
        self._accused: dict[int, float] = {}  # by host: since when it has seemed to have a slow rank
        self.found: tuple[Cause, ...] = ()
        self.has_lead = False  # whether there is a cause, even one that is not in `found` yet
        self.probes: set[Path] = set()

    def update(self, now: float, nics: Collection[Nic]) -> bool:
        """Sets all public fields from the measurements and the marked NICs. Returns whether `limits` changed."""
        self.probes = set()
        self._review_ended_marks(now)
        for path, mark in list(self.marked.items()):
            self._review(now, path, mark, nics)
        avoidable = {path: mark.speed for path, mark in self.marked.items() if mark.is_used and mark.has_detour}
        is_trunk = len(self.marked) - len(avoidable) >= _FOLLOWED
        candidates = [
            (not reading.probes, reading.since, path)
            for path, reading in self._paths.readings.items()
            if (reading.probes or reading.is_lasting) and now - reading.at < AGAIN_SECONDS + SURVEY_SECONDS
            if path not in self.marked and path[0] not in nics and path[1] not in nics
            if not is_trunk or self._has_detour(path, nics)
        ]
        for *_, path in sorted(candidates)[: min(_FOLLOWED, _MOST_MARKED - len(self.marked))]:
            self._examine(now, path, self._paths.readings[path], nics)
        for host, _ in (*nics, *(end for path in self.marked for end in path)):
            self._marked_at[host] = now
        self.found = (*self._network(now, avoidable), *self._ranks(now))
        self.has_lead = bool(self._accused) or any(mark.is_used for mark in self.marked.values())
        slowest_last = sorted(((self.marked[path].limit, path[0]) for path in avoidable), reverse=True)
        limits = {nic: limit for limit, nic in slowest_last if limit < 1}
        if limits == self.limits or now - self._changed_at < _DWELL_SECONDS:
            return False
        self.limits, self._changed_at = limits, now
        return True

    def ends_beside(self, nic: Nic) -> bool:
        """Whether a marked path ends at another NIC of the same host."""
        return any(end[0] == nic[0] and end != nic for path in self.marked for end in path)

    def _review_ended_marks(self, now: float) -> None:
        self._tried = {path: mark for path, mark in self._tried.items() if now - mark.at < _LONGEST_HOLD_SECONDS}
        for path, mark in self._tried.items():
            if self._has_recovered(path, mark):
                mark.since = math.inf  # a later mark begins anew

    def _review(self, now: float, path: Path, mark: _Mark, nics: Collection[Nic]) -> None:
        paths = self._paths
        if self._has_recovered(path, mark) or path[0] in nics or path[1] in nics:
            del self.marked[path]
            return
        if (reading := paths.readings.get(path)) is not None and reading.measured_at > mark.at:
            mark.at, mark.is_used = reading.measured_at, mark.is_used or reading.is_used
            mark.has_detour, mark.best = self._has_detour(path, nics), max(mark.best, reading.rate)
            if (speed := self._speed(path)) <= _WORTH_A_CHANGE * mark.speed:
                mark.speed = speed
            if (limit := _limit(now, reading)) <= _WORTH_A_CHANGE * mark.limit:
                mark.limit = limit
        if now - mark.at > mark.hold:
            mark.at, self._tried[path] = now, self.marked.pop(path)
            paths.drop(path)
        elif mark.is_used and now - max(mark.at, paths.tried_at(path)) >= AGAIN_SECONDS / 2:
            self.probes.add(path)

    def _has_recovered(self, path: Path, mark: _Mark) -> bool:
        """After a relapse, a mark outlasts its reading, and a fast probe then has nothing to refute."""
        paths = self._paths
        at, rate = paths.last_probes.get(path, (-math.inf, 0.0))
        is_faster = path not in paths.readings and at > mark.at and rate > mark.best + MARGIN
        return is_faster or paths.recovered.get(path, -math.inf) > mark.at

    def _examine(self, now: float, path: Path, reading: Reading, nics: Collection[Nic]) -> None:
        """Marks a path, or asks for the probes that are missing."""
        paths = self._paths
        is_probed = reading.probes > 1 + (reading.rate > STARVED * reading.spare)  # a third, if it may be the agent
        # Beside a marked NIC, a host's load is too uneven for flows to tell a path from a slow rank.
        is_clear = all(host not in (path[0][0], path[1][0]) for host, _ in nics)
        needs_flows = paths.are_too_fast and not reading.is_dead
        is_shown = is_clear and (is_probed or reading.is_lasting) if needs_flows else is_probed
        if (
            is_shown
            and all(reading.witnessed)
            and reading.rate <= _SLOW
            and self._is_confirmed(now, path, reading, nics)
        ):
            hold, since = _FIRST_HOLD_SECONDS, now
            if (earlier := self._tried.get(path)) is not None:
                hold = min(2 * earlier.hold, _LONGEST_HOLD_SECONDS)
                since -= max(0.0, earlier.at - earlier.since)
            speed, has_detour, limit = self._speed(path), self._has_detour(path, nics), _limit(now, reading)
            self.marked[path] = _Mark(speed, now, hold, reading.is_used, has_detour, limit, reading.rate, since)
            return
        doubted = [end for end in zip(path, range(2), strict=True) if not paths.is_excused(end, reading)]
        if len(doubted) == 2 and now - reading.since < AGAIN_SECONDS / 2:
            return  # the suspicions of its NICs come first
        for end in doubted if reading.probes else ():
            control = paths.control(end, nics)
            if control is not None and now - paths.tried_at(control) >= AGAIN_SECONDS:
                self.probes.add(control)
        is_new = not doubted and now - reading.since < SURVEY_SECONDS and path not in paths.recovered
        # A probe that finds both NICs full delays the job and tells nothing of the path, so it is repeated later.
        if now - paths.tried_at(path) >= (0 if is_new and not reading.is_full else AGAIN_SECONDS):
            self.probes.add(path)

    def _is_confirmed(self, now: float, path: Path, reading: Reading, nics: Collection[Nic]) -> bool:
        """Whether both ends have been excused once more, since one may have failed just after its excuse."""
        paths = self._paths
        reading.accused_at = min(reading.accused_at, now)
        ends = zip(path, range(2), strict=True)
        doubted = [end for end in ends if paths.excused_at(end, reading) <= reading.accused_at]
        for control in filter(None, (paths.control(end, nics) for end in doubted)):
            if paths.tried_at(control) <= max(reading.accused_at, now - AGAIN_SECONDS):
                self.probes.add(control)
        if now - reading.accused_at > AGAIN_SECONDS and doubted:
            reading.accused_at = now
        # An end may also have recovered since the last measurement. A flow that stands still is none.
        # Failover measures too, but seldom, which must do where no probe can.
        retried_at = -math.inf if reading.probes else reading.avoided_at - SURVEY_SECONDS
        return not doubted and max(reading.measured_at, retried_at) > reading.accused_at

    def _speed(self, path: Path) -> float:
        """Rounds a path's speed, because all hosts are told of each change. Only a broken path gets 0."""
        return 0.0 if self._paths.is_broken(path) else max(round(self._paths.readings[path].rate, 1), 0.1)

    def _has_detour(self, path: Path, nics: Collection[Nic]) -> bool:
        """Whether the source's host has a healthy NIC that the ranks have not found slow towards the same host."""
        (host, _), (target, _) = path
        for rail in np.flatnonzero(self._ids[host]).tolist():
            if (other := (host, rail)) == path[0] or other in nics:
                continue
            slow = [partner for partner, reading in self._paths.of((other, 0)).items() if reading.is_lasting]
            slow += [each[1] for each, mark in self.marked.items() if each[0] == other and mark.is_used]
            if all(partner[0] != target for partner in slow):
                return True
        return False

    def _network(self, now: float, avoidable: Mapping[Path, float]) -> Iterator[Cause]:
        left = {path: mark.speed for path, mark in self.marked.items() if mark.is_used}
        # A trunk of all rails leaves no detour. That of a single rail does, but slows many paths.
        for fewest, excluded in ((2, avoidable), (_TRUNK_PAIRS, {})):
            for sides in _cuts({(path[0][0], path[1][0]) for path in left if path not in excluded}):
                across = [path for path in left if path not in excluded and path[0][0] in sides[0] + sides[1]]
                if len({frozenset(path) for path in across}) >= fewest:
                    speed = statistics.median_low(map(left.pop, across))
                    if any(self._is_worth_reporting(now, path) for path in across):
                        yield Cause("trunk", (), speed, sides=sides)
        for path, speed in sorted(left.items()):
            if self._is_worth_reporting(now, path):
                yield Cause("path", path, speed, is_avoidable=path in avoidable)

    def _is_worth_reporting(self, now: float, path: Path) -> bool:
        """On a host that is short of CPU time, a healthy path can look mildly slow for some seconds."""
        return self.marked[path].speed <= _MILD or now - self.marked[path].since >= DOUBT_SECONDS

    def _ranks(self, now: float) -> Iterator[Cause]:
        """A congested trunk looks like a slow rank while its probes happen to be fast, which lasts a few seconds."""
        self._accused = {host: self._accused.get(host, now) for host in self._hosts_of_slow_ranks(now)}
        if self._accused and now - min(self._accused.values()) >= SURVEY_SECONDS:
            yield Cause("rank", (), 1.0, sides=(tuple(sorted(self._accused)),))

    def _hosts_of_slow_ranks(self, now: float) -> set[int]:
        """Returns the hosts that all slow flows nearby have in common, if only the ranks find their paths slow."""
        paths = self._paths
        if not any(times > 1 for _, times in paths.hindered.values()):
            return set()
        near = {host for path in paths.hindered for end in path for host, _ in (end, *paths.panel(end, ()))}
        # Probes can seem fast on a congested trunk, and flows that a plan has moved can seem slow.
        if any(now - self._marked_at.get(host, -math.inf) < SURVEY_SECONDS for host in near):
            return set()
        recent = ((path, each) for path, each in paths.readings.items() if each.used_at >= now - AGAIN_SECONDS)
        slow = {path: each for path, each in recent if path[0][0] in near or path[1][0] in near}
        if any(each.probes > 1 for each in slow.values()):
            return set()
        return set.intersection(*({path[0][0], path[1][0]} for path in (*paths.hindered, *slow)))


def _limit(now: float, reading: Reading) -> float:
    """Failover moves the load of this path alone, which costs less than a plan that spares its source."""
    return 1.0 if now - reading.avoided_at < KEPT_SECONDS else float(rounded_down(reading.held_to))


def _cuts(pairs: Iterable[tuple[int, int]]) -> Iterator[tuple[tuple[int, ...], ...]]:
    """Yields the two sides of each connected set of pairs of hosts, if every pair has one host on each."""
    neighbours: dict[int, set[int]] = {}
    for one, other in pairs:
        neighbours.setdefault(one, set()).add(other)
        neighbours.setdefault(other, set()).add(one)
    while neighbours:
        queue, is_cut = [min(neighbours)], True
        side = {queue[0]: 0}
        for here in queue:
            for there in neighbours.pop(here):
                if there not in side:
                    queue.append(there)
                is_cut &= side.setdefault(there, 1 - side[here]) != side[here]
        if is_cut:
            yield tuple(tuple(sorted(host for host in side if side[host] == each)) for each in range(2))
