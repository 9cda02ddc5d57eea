"""What flows and probes have shown of the paths between NICs. causes.py and slow_paths.py draw the conclusions.

A slow path has three possible causes: its source, its destination, and the network between them. Only a fast
measurement is unambiguous, because it is a lower bound on the speed of both ends. An end that carries much more with
another NIC, while a path stays slow, is *excused* for that path.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from theseus_py.healing.blame import Indices, Nic
from theseus_py.healing.suspicion import PROBE_HEALTHY, is_crowded

Path = tuple[Nic, Nic]  # source, destination
End = tuple[Nic, int]  # a NIC and a direction (0: out, 1: in)

KEPT_SECONDS = 12.0  # a measurement counts for this long
AGAIN_SECONDS = KEPT_SECONDS / 3  # between two probes of one path, unless the question is new
MARGIN = 0.2  # two measurements of one speed differ by less than this fraction of a NIC's
STARVED = 0.25  # an agent that is short of CPU time may measure this part of the room
_EXCUSED_SECONDS = 6.0  # an end that was cleared longer ago may have failed since
_GAP_SECONDS = 2.5  # a flow that is slow again after this long is so for a new reason
_LASTING_SECONDS = 1.0  # a flow that is slow for less time is not worth a probe of its path
_ANSWER_SECONDS = 2.5  # a probe that is wanted for this long will not be answered
# A NIC is compared with the nearest hosts on both sides, because one of them is likely to be on its own switch.
_PANEL_HOSTS = 3
_CANDIDATES = 6
_MOST_PARTNERS = 16  # more slow flows of one NIC tell nothing new, and cost the leader of a large job much time
_FAR_FASTER = 4.0  # than a speed that is too low for MARGIN
_AVOIDED_SPEED = 0.2  # failover avoids a path below this (csrc/transport/multirail/failover.cc)
_AT_ITS_LIMIT = 0.25  # of a probe's reach; an agent that shares its core still sends this much


class Probe(NamedTuple):
    """A probe's rate, and the other traffic on its two NICs meanwhile, as fractions of a healthy NIC's speed.

    `reach` is what an agent can be relied on to send, which is little of a fast NIC.
    """

    rate: float
    others_at_source: float = 0.0
    others_at_destination: float = 0.0
    reach: float = 1.0

    def carried(self, way: int) -> float:
        """Returns all that the source (0) or the destination (1) carried."""
        return min(1.0, self.rate + self[1 + way])

    @property
    def is_held_back(self) -> bool:
        """Whether one NIC was much busier than the other, and busy enough to be the bottleneck."""
        least, most = sorted((self.others_at_source, self.others_at_destination))
        return most - least >= MARGIN and is_crowded(self.rate, most)

    @property
    def is_capped(self) -> bool:
        """Whether the agent may have been the bottleneck. The probe then shows only that the path works."""
        return self.reach < PROBE_HEALTHY and _AT_ITS_LIMIT * self.reach <= self.rate < PROBE_HEALTHY


@dataclass
class Reading:
    """A path was slow from `since` to `at`. Pairs have one value for the source and one for the destination."""

    since: float
    at: float
    rate: float = 0.0  # of the path itself
    speeds: tuple[float, float] = (_AVOIDED_SPEED, _AVOIDED_SPEED)  # all that its NICs carried meanwhile
    is_firm: bool = False  # both NICs had room, so it was not contention
    measured_at: float = -math.inf  # the last firm measurement; that failover avoids a path is none
    used_at: float = -math.inf  # when the ranks last found it slow
    probed_at: float = -math.inf  # when a probe last did, firm or not
    probes: int = 0  # the firm probes, which no rank can have slowed
    crowded: int = 0  # the probes that a busy NIC may have slowed
    is_full: bool = False  # its last probe found both NICs full
    best: float = 0.0  # the highest rate of all its probes
    probed: float = 0.0  # what both NICs carried during the last probe that had room, which no rank can have lowered
    outrun_at: list[float] = field(default_factory=lambda: [-math.inf, -math.inf])  # by other traffic of the same NIC
    avoided_at: float = -math.inf  # by failover
    held_to: float = 1.0  # the speed of the source while the ranks last waited for this path
    accused_at: float = math.inf  # when all first pointed to the path itself
    witnessed: tuple[bool, ...] = (False, False)  # the path was slow before and after this end was excused

    @property
    def is_dead(self) -> bool:
        return self.rate == 0 and self.measured_at > -math.inf

    @property
    def spare(self) -> float:
        """What the other traffic on the busier of its NICs left to it."""
        return 1 - max(self.speeds) + self.rate

    @property
    def is_used(self) -> bool:
        """Whether the ranks have found it slow, and not only probes."""
        return self.used_at > -math.inf

    @property
    def is_doubtful(self) -> bool:
        """Whether it rests on a single probe, which a starved agent may have slowed, since another was much faster."""
        return self.probes == 1 and not self.is_used and self.best > self.rate + MARGIN

    @property
    def is_lasting(self) -> bool:
        """Whether the ranks have found it slow for a while."""
        return self.used_at - self.since >= _LASTING_SECONDS

    def is_older_than(self, at: float) -> bool:
        """Whether nothing has shown the path to be slow since then.

        A probe that had no room adds nothing to those that had. One without an answer tells of the time at which it
        began, not of that at which it was given up.
        """
        shown_at = min(self.at, max(self.measured_at, self.used_at)) if self.probes else self.at
        return shown_at < at or (self.is_dead and self.at == self.probed_at == at)


def path_of(end: End, partner: Nic) -> Path:
    """Returns the path between a partner and one direction of a NIC."""
    return (partner, end[0]) if end[1] else (end[0], partner)


class Paths:
    """The recent measurements of a cluster's paths. `ids` is 0 where a host has no such NIC."""

    def __init__(self, ids: Indices) -> None:
        self._ids = ids
        self.readings: dict[Path, Reading] = {}
        self._partners: dict[End, dict[Nic, Reading]] = {}  # the same, by both ends
        self.are_too_fast = False  # whether probes cannot fill the NICs
        self._fast: dict[Path, float] = {}  # when a probe last found both ends at full speed
        self.recovered: dict[Path, float] = {}  # when a probe last found a slow path much faster
        # When the ranks last found a path slow between two fast probes, and how often that has happened.
        self.hindered: dict[Path, tuple[float, int]] = {}
        self.last_probes: dict[Path, tuple[float, float]] = {}  # when it ended, and its rate
        self._shown: dict[End, list[tuple[float, float]]] = {}  # when it carried how much; the newer, the less
        self._tried: dict[Path, float] = {}  # when the last probe ended, or was given up
        self._useless: dict[Path, float] = {}  # the same, if it did not get through and perhaps never could
        self._delivered: dict[Path, float] = {}  # when data last got through although it was slow
        self._asked: dict[Path, float] = {}
        self._peers: dict[Nic, Nic] = {}  # for each NIC, one that the ranks connect it to
        self._hubs: set[Nic] = set()  # the NICs that they, or probes, connect to several
        self._parents: dict[Nic, Nic] = {}  # the sets of NICs that can reach each other
        self._pruned_at = -math.inf

    # --- Measurements.

    def connect(self, source: Nic, destination: Nic) -> None:
        """Notes that one NIC reaches the other while both work."""
        for nic, other in ((source, destination), (destination, source)):
            if self._peers.get(nic, other) != other:
                self._hubs.add(nic)
            self._peers[nic] = other
        self._join(source, destination)

    def show(self, end: End, at: float, speed: float) -> None:
        """Notes that a NIC carried this much in one direction."""
        shown = self._shown.get(end, [])
        speed = 1.0 if speed >= PROBE_HEALTHY else speed
        if speed > 0 and not any(when >= at and most >= speed for when, most in shown):
            self._shown[end] = sorted([each for each in shown if each[0] > at or each[1] > speed] + [(at, speed)])

    def take_flow(
        self, now: float, age: float, path: Path, rate: float, speeds: tuple[float, float], outrun: Sequence[bool]
    ) -> None:
        """Takes in a flow that got `rate` during the last `age` seconds, while its NICs ran at `speeds`.

        `outrun`: whether another flow of the source, and of the destination, was much faster; empty for a span that
        is too short to tell.
        """
        reading, at = self._used(now, age, path), now - age
        if rate > 0 and at > reading.since:
            self._delivered[path] = now
        if outrun and at >= reading.measured_at and _is_worse(reading, speeds):
            self.drop(path)
            reading = self._used(now, age, path)
        # A token bucket lets the bursts of a slow NIC through, so this counts only where probes cannot clear a NIC.
        for way in itertools.compress(range(2), outrun) if self.are_too_fast else ():
            reading.outrun_at[way] = max(reading.outrun_at[way], at)
        if outrun:
            reading.held_to = speeds[0]
        if at >= reading.measured_at and (rate > 0 or not reading.probes):
            reading.measured_at, reading.speeds = at, speeds
            reading.rate = (
                max(rate, reading.rate) if reading.probes else rate
            )  # a flow may share what a probe has alone
        self._renew(path, reading, at)

    def take_avoided(self, now: float, age: float, path: Path) -> None:
        """Takes in a flow that failover avoids, which it goes on doing for a while after the path has recovered."""
        reading = self._used(now, age, path)
        reading.avoided_at = now
        if not reading.probes:
            self._renew(path, reading, now - age)

    def _used(self, now: float, age: float, path: Path) -> Reading:
        reading = self.readings.get(path)
        if reading is None or not reading.is_firm or (not reading.probes and reading.at < now - age - _GAP_SECONDS):
            reading = self._begin(path, now, now - age)
        reading.is_firm, reading.used_at = True, max(reading.used_at, now - age)
        return reading

    def take_probe(self, now: float, path: Path, probe: Probe) -> bool:
        """Takes in a probe. Returns False if it says nothing, because its NICs may not be connected at all."""
        self._tried[path], self.are_too_fast = now, probe.reach < PROBE_HEALTHY
        self._asked.pop(path, None)
        if probe.rate == 0 and not self.connects(*path):
            self._useless[path] = now
            return False
        self._join(*path)
        self.last_probes[path] = now, probe.rate
        if probe.rate > 0:
            self._hubs.update(nic for nic, other in (path, path[::-1]) if self._peers.get(nic, other) != other)
        self._useless.pop(path, None)
        speeds = probe.carried(0), probe.carried(1)
        full = [way for way in range(2) if speeds[way] >= PROBE_HEALTHY]
        for way in range(2) if probe.rate > 0 else full:
            self.show((path[way], way), now, speeds[way])
            self._outrun(now, path, way, probe)
        if (old := self.readings.get(path)) is not None and _is_refuted(old, probe):
            if old.is_firm:
                if len(full) == 2 and not old.probes and old.measured_at > self._fast.get(path, math.inf):
                    self.hindered[path] = now, self.hindered.get(path, (now, 0))[1] + 1
                self.recovered[path] = now
            self.drop(path)
        if len(full) == 2 and probe.rate > 0:
            if path not in self.readings:
                self._fast[path] = now
        elif not probe.is_capped:
            self._take_slow_probe(now, path, probe, is_firm=probe.rate == 0 or not (full or probe.is_held_back))
        elif path in self.readings:
            self.readings[path].probed = min(speeds)
        if path in self.readings:
            self.readings[path].is_full = len(full) == 2
        return True

    def _outrun(self, now: float, path: Path, way: int, probe: Probe) -> None:
        """Two probes compare more exactly than flows do, so less than MARGIN excuses a NIC that has little to spare."""
        for partner, each in self.of((path[way], way)).items():
            gain = min(probe.rate - each.best, probe.carried(way) - each.speeds[way])
            fewest = 1 if probe.rate >= _FAR_FASTER * each.best else 2  # a starved agent slows single probes
            if partner != path[1 - way] and each.probes >= fewest and gain >= MARGIN / 2:
                each.outrun_at[way] = now

    def _take_slow_probe(self, now: float, path: Path, probe: Probe, *, is_firm: bool) -> None:
        reading, speeds = self.readings.get(path), (probe.carried(0), probe.carried(1))
        if reading is None or (not reading.is_firm if is_firm else reading.is_doubtful):
            reading = self._begin(path, now, now)
        elif (
            is_firm and reading.rate > 0 and (probe.rate == 0 or (not self.are_too_fast and _is_worse(reading, speeds)))
        ):
            old, reading = reading, self._begin(path, now, now)
            reading.used_at, reading.avoided_at, reading.held_to = old.used_at, old.avoided_at, old.held_to
        if is_firm:
            reading.rate = max(probe.rate, reading.rate) if probe.rate > 0 else 0.0
            reading.is_firm, reading.measured_at, reading.probes = True, now, reading.probes + 1
            reading.probed = min(speeds)
            self._fast.pop(path, None)
        elif not reading.is_firm:
            reading.crowded += 1
        if probe.rate > 0:
            self._delivered[path] = now
        reading.probed_at = now
        if not self.are_too_fast and probe.rate >= reading.best + MARGIN / 2:
            reading.outrun_at = [-math.inf, -math.inf]  # other probes have only outrun a starved one
        reading.best = max(probe.rate, reading.best) if probe.rate > 0 else 0.0
        # Where a probe cannot fill a NIC, the job's flows say more, unless a rank has stalled them. Their traffic may
        # be RDMA, which no probe sees.
        if self.are_too_fast and reading.is_used and probe.rate > 0:
            reading.speeds = max(reading.speeds[0], speeds[0]), max(reading.speeds[1], speeds[1])
        elif is_firm or not reading.is_firm:  # else a NIC that has become faster would not be excused
            reading.speeds = speeds
        self._renew(path, reading, now)

    def _begin(self, path: Path, since: float, at: float) -> Reading:
        self._join(*path)
        reading = self.readings[path] = Reading(since, at)
        for way in range(2):
            self._partners.setdefault((path[way], way), {})[path[1 - way]] = reading
        return reading

    def _renew(self, path: Path, reading: Reading, at: float) -> None:
        if at >= reading.at:
            reading.at = at
            excuses = (self.excused_at((path[way], way), reading) for way in range(2))
            reading.witnessed = tuple(
                each >= max(reading.since, at - _EXCUSED_SECONDS)
                and (was or each <= at or at > reading.since + _GAP_SECONDS)
                for was, each in zip(reading.witnessed, excuses, strict=True)
            )

    def drop(self, path: Path) -> None:
        """Forgets that a path was slow."""
        if self.readings.pop(path, None) is not None:
            for way in range(2):
                partners = self._partners[path[way], way]
                del partners[path[1 - way]]
                if not partners:
                    del self._partners[path[way], way]

    def forget(self, nic: Nic) -> None:
        """Drops the slow readings of a NIC that has recovered, so that they do not count against its partners."""
        for end in ((nic, 0), (nic, 1)):
            for partner in list(self.of(end)):
                self.drop(path_of(end, partner))

    def forget_speeds(self) -> None:
        """Drops what was measured as a fraction of a NIC's usual speed, because that has been learned anew."""
        self._shown.clear()
        self._fast.clear()
        for path in [path for path, reading in self.readings.items() if not reading.is_dead]:
            self.drop(path)

    def want(self, now: float, paths: Iterable[Path]) -> None:
        """Notes the probes that are wanted now, gives up those without an answer, and drops what is out of date."""
        self._asked = {path: self._asked.get(path, now) for path in paths}
        for path in [path for path, since in self._asked.items() if now - since > _ANSWER_SECONDS]:
            self._tried[path] = self._useless[path] = self._asked[path] = now
        if now - self._pruned_at < 1.0:
            return
        self._pruned_at, oldest = now, now - KEPT_SECONDS
        for by_path in (self._fast, self.recovered, self._tried, self._useless, self._delivered):
            for path in [path for path, at in by_path.items() if at < oldest]:
                del by_path[path]
        self.hindered = {path: each for path, each in self.hindered.items() if each[0] >= now - _EXCUSED_SECONDS}
        self.last_probes = {path: each for path, each in self.last_probes.items() if each[0] >= oldest}
        shown = ((end, [each for each in its if each[0] >= oldest]) for end, its in self._shown.items())
        self._shown = {end: its for end, its in shown if its}
        for path in [path for path, reading in self.readings.items() if reading.at < oldest]:
            self.drop(path)

    # --- Questions.

    @property
    def ends(self) -> Collection[End]:
        """Returns the ends of the slow paths."""
        return self._partners.keys()

    def of(self, end: End) -> dict[Nic, Reading]:
        """Returns the readings of an end, by partner."""
        return self._partners.get(end, {})

    def exceeded_at(self, end: End, speed: float) -> float:
        """Returns when an end last carried much more than `speed`, or ran at full speed."""
        least = min(PROBE_HEALTHY, speed + (min(MARGIN, _FAR_FASTER * speed) if self.are_too_fast else MARGIN))
        for at, shown in reversed(self._shown.get(end, ())):
            if shown >= least:
                return at
        return -math.inf

    def is_telling(self, path: Path) -> bool:
        """Whether a slow flow is worth a reading. Those between the nearest hosts are, because panels need them."""
        distance = abs(path[0][0] - path[1][0])
        if path in self.readings or min(distance, len(self._ids) - distance) <= _PANEL_HOSTS:
            return True
        return len(self.of((path[0], 0))) < _MOST_PARTNERS and len(self.of((path[1], 1))) < _MOST_PARTNERS

    def is_broken(self, path: Path) -> bool:
        """Whether a path carries nothing. Probes of both directions also time out behind the queue of a slow one."""
        return self.readings[path].is_dead and path not in self._delivered and path[::-1] not in self._delivered

    def fast_at(self, path: Path) -> float:
        """Returns when a probe last found both ends at full speed, unless a later one was slow."""
        return self._fast.get(path, -math.inf)

    def tried_at(self, path: Path) -> float:
        return self._tried.get(path, -math.inf)

    def is_useless(self, end: End, partner: Nic) -> bool:
        """Whether a recent probe with this partner got no answer, or may have found no route."""
        return path_of(end, partner) in self._useless

    def connects(self, one: Nic, other: Nic) -> bool:
        """Whether two NICs are known to be on one network. Rails may be isolated, and hosts cabled to each other."""
        return self._root(one) == self._root(other)

    def excused_at(self, end: End, reading: Reading) -> float:
        """Returns when an end was last much faster than one of its slow paths."""
        speed = 0.0 if reading.is_dead else max(reading.speeds[end[1]], reading.probed)
        return max(self.exceeded_at(end, speed), reading.outrun_at[end[1]])

    def is_excused(self, end: End, reading: Reading) -> bool:
        """Whether an end has been much faster than one of its slow paths, since that became slow."""
        return self.excused_at(end, reading) >= max(reading.since, reading.at - _EXCUSED_SECONDS)

    def is_cleared(self, now: float, end: End) -> bool:
        """Whether an end is slow with one partner only, and has lately been much faster with another."""
        firm = [each for each in self.of(end).values() if each.is_firm]
        return len(firm) == 1 and self.excused_at(end, firm[0]) >= max(firm[0].since, now - _EXCUSED_SECONDS)

    def against(self, end: End) -> dict[Nic, Reading]:
        """Returns the readings that a fault of this end could explain."""
        return {partner: each for partner, each in self.of(end).items() if not self.is_excused(end, each)}

    def culprits(self, now: float) -> dict[Path, Nic | None]:
        """Returns, for the slow paths of which an end has just been excused, the other end; None if that was too."""
        found: dict[Path, Nic | None] = {}
        for path, reading in self.readings.items():
            if any(reading.witnessed):
                least = max(reading.since, now - _GAP_SECONDS)
                left = [path[way] for way in range(2) if self.excused_at((path[way], way), reading) < least]
                if not left or (len(left) == 1 and not all(reading.witnessed)):
                    found[path] = left[0] if left else None
        return found

    def cabled_to(self, nic: Nic) -> Nic | None:
        """Returns the only NIC that `nic` reaches, if its host is cabled to several others with no switch."""
        peer = self._only_peer(nic)
        if peer is None:
            return None
        # Two hosts that talk only to each other may well have a switch between them.
        siblings = ((host, rail) for host in (nic[0], peer[0]) for rail in range(self._ids.shape[1]))
        is_cable = any(other and other[0] not in (nic[0], peer[0]) for other in map(self._only_peer, siblings))
        return peer if is_cable else None

    def cable_tests(self, nic: Nic) -> list[Path]:
        """Returns the probes that are due from both ends of what seems to be a cable, each to a third NIC.

        The ranks may use a switched network in the same way. One of these probes then gets through.
        """
        if (peer := self.cabled_to(nic)) is None:
            return []
        tests = []
        for source, other in ((nic, peer), (peer, nic)):
            thirds = ((host, other[1]) for host in _nearest(source[0], len(self._ids)) if host != other[0])
            tests += [(source, third) for third in itertools.islice((each for each in thirds if self._ids[each]), 1)]
        return [path for path in tests if path not in self._useless]

    def _only_peer(self, nic: Nic) -> Nic | None:
        peer = self._peers.get(nic)
        return None if nic in self._hubs or peer in self._hubs else peer

    def candidates(self, nic: Nic, without: Collection[Nic]) -> list[Nic]:
        """Returns the NICs to compare `nic` with: first one on each of the nearest hosts, then others of these."""
        if (peer := self.cabled_to(nic)) is not None:
            return [peer]
        hosts, rails = self._ids.shape
        root, by_host = self._root(nic), []
        for host in _nearest(nic[0], hosts):
            own = [(host, (nic[1] + step) % rails) for step in range(rails)]
            if own := [other for other in own if self._ids[other] and other not in without]:
                by_host.append(sorted(own, key=lambda other: self._root(other) != root))
            if len(by_host) == _PANEL_HOSTS:
                break
        found = [other for row in itertools.zip_longest(*by_host) for other in row if other][:_CANDIDATES]
        peer = self._peers.get(nic)
        return found if peer is None or peer in found or peer[0] == nic[0] else [*found, peer]

    def is_complete(self, panel: Collection[Nic]) -> bool:
        """Whether a panel has all the hosts that it takes to rule out a trunk."""
        return len(self._ids) <= _PANEL_HOSTS or len({host for host, _ in panel}) == _PANEL_HOSTS

    def panel(self, nic: Nic, without: Collection[Nic]) -> list[Nic]:
        """Returns the partners with which a NIC must be slow before the network is ruled out."""
        found = self.candidates(nic, without)
        panel = found[: max(2, min(_PANEL_HOSTS, len({host for host, _ in found})))]
        return [
            other
            for other in panel
            if self.connects(nic, other) or not any(self.is_useless((nic, way), other) for way in range(2))
        ]

    def partner(
        self, end: End, without: Collection[Nic], is_doubted: Callable[[Nic], bool], *, rotate: bool
    ) -> Nic | None:
        """Returns the partner whose probe tells most about an end. `rotate`: all healthy ones take turns."""
        nic = end[0]
        known = self.against((nic, 0)).keys() | self.against((nic, 1)).keys()

        def order(other: Nic) -> tuple[object, ...]:
            path, doubted = path_of(end, other), is_doubted(other)
            was_fast = path in self._fast or path[::-1] in self._fast
            turn = self.tried_at(path) if rotate or doubted else 0.0
            is_far = not self.connects(nic, other)
            return self.is_useless(end, other), doubted, is_far, turn, other in known, not was_fast

        return min(self.candidates(nic, without), key=order, default=None)

    def control(self, end: End, marked: Collection[Nic]) -> Path | None:
        """Returns the path whose probe is most likely to clear an end. A starved agent may slow a single probe."""
        slow = {
            partner
            for partner, each in self.of(end).items()
            if each.is_used or each.probes >= (2 if each.rate >= STARVED else 1)
        }
        other = self.partner(end, (), lambda nic: nic in marked or nic in slow, rotate=False)
        if other in marked:  # that clears nobody, and a better probe may only have waited for the budget
            healthy = (nic for nic in self.candidates(end[0], ()) if nic not in marked and nic not in slow)
            other = next((nic for nic in healthy if self.connects(end[0], nic)), other)
        return None if other is None else path_of(end, other)

    def _join(self, one: Nic, other: Nic) -> None:
        self._parents[self._root(one)] = self._root(other)

    def _root(self, nic: Nic) -> Nic:
        while (above := self._parents.get(nic, nic)) != nic:
            self._parents[nic] = self._parents.get(above, above)
            nic = above
        return nic


def _is_worse(reading: Reading, speeds: tuple[float, float]) -> bool:
    """Whether a path is so much slower that the cause is new, and what has excused its ends no longer counts."""
    return min(speeds) < min(reading.speeds) - MARGIN


def _is_refuted(reading: Reading, probe: Probe) -> bool:
    """Whether a probe shows that a path is no longer as slow as it was."""
    if probe.rate == 0:
        return False
    if reading.probes and (probe.is_capped or reading.rate == 0):
        return True
    least = min(probe.carried(0), probe.carried(1))
    if least >= PROBE_HEALTHY:  # other traffic may have filled both NICs
        others = probe.others_at_source, probe.others_at_destination
        is_own = reading.is_used and not reading.probes and max(*others, *reading.speeds) < reading.rate + MARGIN
        moved = least if is_own else probe.rate  # unless that traffic is the path's own flow
        return not reading.is_firm or moved > min(reading.rate + MARGIN, PROBE_HEALTHY)
    return not probe.is_capped and least > min(reading.speeds) + MARGIN and probe.rate > reading.rate + MARGIN


def _nearest(host: int, hosts: int) -> Iterator[int]:
    """Yields the other hosts in the order +1, -1, +2, -2, ..."""
    for step in range(2, hosts + 1):
        yield (host + (step // 2 if step % 2 == 0 else -(step // 2))) % hosts
