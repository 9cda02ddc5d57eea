"""Decides which marked NICs are at fault for certain, and chooses the probes that tell.

Plans avoid a NIC as soon as it is the likely cause, because waiting costs more than a mistake. It is *named* only when
the other causes are ruled out, all in one direction: it is slow with its whole panel of partners, so that it is not the
network; they are fast with others, so that it is not they; and probes are slow too, or the host's other NICs are fast,
so that it is not a rank. A ring gives a NIC only one partner in each direction, so where probes cannot fill it, there
is a second proof: it alone is slow, in both directions (outlier.py).
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from theseus_py.healing.blame import Indices, Nic
from theseus_py.healing.paths import AGAIN_SECONDS, KEPT_SECONDS, MARGIN, STARVED, End, Path, Paths, Reading, path_of

SURVEY_SECONDS = 6.0  # a question that is still open by then is reported as such, and probed less often
# Suspects are listed only after this long if another NIC is named, or if they are no slower than on a busy machine.
DOUBT_SECONDS, _MILD = 20.0, 0.6
_WITNESSES = 2
_EXAMINED = 8  # the cases that are examined at a time, which bounds the work of a step and its probes
_ALIKE = 1 / 3  # NICs behind one bottleneck get at least this part of each other's speed
_NOISE = 0.02  # of a NIC's speed, in any measurement
_SAME = 0.85  # measurements of one bottleneck reach this part of the best one
_STALL_SECONDS = 2.5  # a flow that has not been slow again for this long had only stalled
# By the number of probes: the least share of a full NIC that the best probe gets beside one flow of the job. With two
# hosts, 0.25 covers every NIC that failover avoids.
_LEAST_SHARES = {2: 0.11, 5: 0.25}


class Cause(NamedTuple):
    """One explanation. `health` is the fraction of a NIC's speed that is left.

    | kind | what is slow |
    |---|---|
    | nic | the one NIC, in the directions `ways` |
    | unsure | one of the NICs, or the network between them, or a rank that uses one; `is_open`: still being probed |
    | host | all NICs of a host, or something that they share |
    | path | the network from the first NIC to the second, which are both healthy |
    | trunk | the network between the two groups of hosts in `sides` |
    | rank | a rank on one of the hosts in `sides[0]`: its flows are slow on paths whose probes are fast |

    `is_avoidable`: another path between the same hosts can take a path's load.
    """

    kind: str
    nics: tuple[Nic, ...]
    health: float
    ways: tuple[int, ...] = (0, 1)
    sides: tuple[tuple[int, ...], ...] = ()
    is_open: bool = False
    is_avoidable: bool = False


@dataclass
class _Case:
    """What is known of a marked NIC."""

    since: float
    lowest: float = 1.0  # its health, before any raise
    proof: tuple[int, ...] = ()  # the direction in which it was ruled to be at fault, or those inherited
    rivals: set[Nic] | None = None  # its partners on slow paths that may be at fault instead; None: not measured
    partners: set[Nic] = field(default_factory=set)  # the rivals, and the partners that are excused
    users: set[Nic] = field(default_factory=set)  # its partners in slow flows, whose ranks no probe can excuse
    is_host: bool = False  # all NICs of its host are slow, and not because of their partners
    alike: set[Nic] = field(default_factory=set)  # if all are slow, they and the partners that may be at fault instead
    is_recovering: bool = False  # it was named, has been faster since, and has not stayed slow again
    is_doubtful: bool = False  # another NIC has been named meanwhile, whose fault disturbs the whole job
    # By direction: when all first pointed to it, and the partners with which probes have been slow since.
    repeats: dict[int, tuple[float, set[Nic]]] = field(default_factory=dict)
    turn_at: float = math.inf  # when its turn to be examined began


class Causes:
    """`shared`: each rank uses all NICs of its host, so that a slow rank slows them all."""

    def __init__(self, ids: Indices, paths: Paths, *, shared: bool) -> None:
        self._ids, self._paths, self._shared = ids, paths, shared
        self._cases: dict[Nic, _Case] = {}  # in the order of their turns
        self.named: dict[Nic, tuple[int, ...]] = {}  # with the directions in which they are slow
        self._marked_at: dict[Nic, float] = {}
        self.found: tuple[Cause, ...] = ()
        self.probes: set[Path] = set()
        self.witnesses: list[Nic] = []  # the NICs whose incoming flows could settle a case

    def is_surveyed(self, nic: Nic, health: float) -> bool:
        """Whether a NIC has been about this slow with all of its panel, in either direction."""
        return not self._missing(nic, health)

    def next_partner(self, end: End, health: float) -> Nic | None:
        """Returns the partner that is still to be probed before `is_surveyed`."""
        missing = self._missing(end[0], health)
        return min(missing, key=lambda other: self._paths.tried_at(path_of(end, other)), default=None)

    def _missing(self, nic: Nic, health: float) -> list[Nic]:
        slow = self._slow((nic, 0), health).keys() | self._slow((nic, 1), health).keys()
        return [other for other in self._paths.panel(nic, self.named) if other not in slow]

    def _slow(self, end: End, health: float) -> dict[Nic, Reading]:
        """Returns the readings that this health of an end would explain."""
        readings = self._paths.against(end).items()
        return {partner: each for partner, each in readings if each.speeds[end[1]] <= health + MARGIN}

    def is_whole_host(self, nic: Nic, health: float, marked: Mapping[Nic, float]) -> bool:
        """Whether the host has other NICs, and all are about as slow as this one."""
        siblings = [other for other in self._nics_of(nic[0]) if other != nic]
        # Where no probe can excuse them, a short stall of the whole host would hide a NIC's fault for long.
        times = (each.used_at for way in range(2) for each in self._paths.of((nic, way)).values())
        oldest = max(times, default=-math.inf) - _STALL_SECONDS if self._paths.are_too_fast else -math.inf
        for other in siblings:
            speeds = [
                reading.speeds[way]
                for way in range(2)
                for partner, reading in self._beside(nic, (other, way)).items()
                if reading.is_firm and partner not in self.named and not self._paths.is_excused((other, way), reading)
                if reading.probes or max(reading.since, reading.at) >= oldest
            ]
            speeds += [marked[other]] if other in marked else []
            if other in self.named or not any(_are_alike(speed, health) for speed in speeds):
                return False
        return bool(siblings)

    def _beside(self, nic: Nic, end: End) -> dict[Nic, Reading]:
        """Returns the readings of another NIC of the host, without paths whose probes were fast while `nic` was slow.

        Ranks that are short of CPU time find such a path slow again and again.
        """
        paths = self._paths
        if paths.are_too_fast or not paths.of(end):
            return paths.of(end)
        own = (each for way in range(2) for each in paths.against((nic, way)).items())
        since = min((its.since for partner, its in own if its.probes and partner not in self.named), default=math.inf)
        return {
            partner: each
            for partner, each in paths.of(end).items()
            if paths.fast_at(path_of(end, partner)) < max(since, each.at - SURVEY_SECONDS)
        }

    def _nics_of(self, host: int) -> list[Nic]:
        return [(host, rail) for rail in np.flatnonzero(self._ids[host]).tolist()]

    def update(self, now: float, marked: Mapping[Nic, float], outliers: Collection[Nic] = ()) -> None:
        """Sets `found`, `probes` and `witnesses` from the latest measurements."""
        for nic in sorted(self._cases.keys() - marked.keys()):
            del self._cases[nic]
            self.named.pop(nic, None)
            self._paths.forget(nic)
        self.probes, self.witnesses = set(), []
        recent = {nic: at for nic, at in self._marked_at.items() if now - at < KEPT_SECONDS}
        self._marked_at = recent | dict.fromkeys(marked, now)
        unnamed = set()
        for nic, health in sorted(marked.items()):
            if nic not in self._cases:
                self._cases[nic] = _Case(now, proof=self.named.get(nic, ()))
                self._find_rivals(nic, health)
            self._cases[nic].lowest = min(self._cases[nic].lowest, health)
            if self._paths.cabled_to(nic) is not None:
                self.named.pop(nic, None)  # no measurement can tell the ends of a cable apart
            elif nic in outliers:
                self.named[nic] = self._cases[nic].proof = 0, 1
                self._cases[nic].since = now
            elif nic not in self.named:
                unnamed.add(nic)
            elif ways := self._slow_ways(nic, health, marked):
                self.named[nic] = ways
                self._ask_other_way(now, nic, health, marked)
            else:  # it has recovered, or needs a new proof
                del self.named[nic]
                self._cases[nic] = _Case(now, is_recovering=True)
                self._paths.forget(nic)
        for nic in self._in_turn(now, unnamed):
            self._examine(now, nic, marked[nic], marked)
        named = [Cause("nic", (nic,), marked[nic], ways) for nic, ways in sorted(self.named.items())]
        self.found = (*named, *self._unsure(now, marked))

    def _in_turn(self, now: float, unnamed: set[Nic]) -> list[Nic]:
        """Returns the cases to examine now. A turn is long enough for its probes to end."""
        found = list(itertools.islice((nic for nic in self._cases if nic in unnamed), _EXAMINED))
        for nic in found:
            case = self._cases[nic]
            case.turn_at = min(case.turn_at, now)
            if len(unnamed) > _EXAMINED and now - case.turn_at >= AGAIN_SECONDS:
                case.turn_at, self._cases[nic] = math.inf, self._cases.pop(nic)
        return found

    def _slow_ways(self, nic: Nic, health: float, marked: Mapping[Nic, float]) -> tuple[int, ...]:
        """Returns the directions in which a named NIC is slow; none if it has been fast in one of the proof."""
        since, proof = self._cases[nic].since, self._cases[nic].proof
        ways = {way for way in self.named[nic] if self._paths.exceeded_at((nic, way), health + MARGIN) <= since}
        if not ways.issuperset(proof):
            return ()
        for way in {0, 1} - ways:
            slow = [
                each
                for partner, each in self._slow((nic, way), health).items()
                if partner not in marked and each.is_firm
                if each.is_dead
                or _are_alike(each.speeds[way], health)
                or (not health and each.speeds[1 - way] < each.speeds[way] + MARGIN)  # not a busy partner
            ]
            is_sure = sum(each.probes for each in slow) > 1 or any(
                each.is_used or each.speeds[way] < STARVED for each in slow
            )
            if is_sure and self._paths.exceeded_at((nic, way), max(self._cases[nic].lowest, MARGIN)) <= since:
                ways.add(way)
        return tuple(sorted(ways))

    def _ask_other_way(self, now: float, nic: Nic, health: float, marked: Mapping[Nic, float]) -> None:
        """Asks for a probe of a direction that is known neither as slow nor as fast."""
        paths = self._paths
        for end in ((nic, way) for way in range(2) if way not in self.named[nic] and not paths.are_too_fast):
            if paths.exceeded_at(end, health) <= self._cases[nic].since:
                path = paths.control(end, marked)
                if path is not None and now - paths.tried_at(path) >= AGAIN_SECONDS:
                    self.probes.add(path)

    def _examine(self, now: float, nic: Nic, health: float, marked: Mapping[Nic, float]) -> None:
        """Names a NIC, or asks for what is missing."""
        paths, case = self._paths, self._cases[nic]
        slow = [self._slow((nic, way), health) for way in range(2)]
        firm = [{partner: each for partner, each in its.items() if each.is_firm} for its in slow]
        case.is_recovering &= not any(each.is_lasting or each.probes for its in firm for each in its.values())
        panel = paths.panel(nic, marked)
        case.repeats = {way: its for way, its in case.repeats.items() if paths.exceeded_at((nic, way), health) < its[0]}
        for way in range(2):
            if self._is_proven((nic, way), slow[way], panel, marked) and not self.is_whole_host(nic, health, marked):
                if self._needs_repeat(now, (nic, way), slow[way], panel):
                    self._find_rivals(nic, health)
                    return
                self.named[nic], case.proof, case.since = (way,), (way,), now
                self.named[nic] = self._slow_ways(nic, health, marked)
                return
        self._find_rivals(nic, health)
        self._examine_host(nic, health, marked)
        case.is_host &= now - case.since >= _STALL_SECONDS  # its first probes may have met several other faults
        way = max(range(2), key=lambda way: (len(firm[way]), -paths.exceeded_at((nic, way), health)))
        self._survey(now, (nic, way), slow[way], panel, marked)
        if not paths.are_too_fast and (case.alike or self._is_shared_by_siblings((nic, way), slow[way])):
            self._ask_siblings(now, nic)

    def _ask_siblings(self, now: float, nic: Nic) -> None:
        """Asks for a probe of one of the host's other NICs that only the ranks have found slow."""
        wanted = []
        for other in (each for each in self._nics_of(nic[0]) if each != nic):
            slow = {
                path_of((other, way), partner): each
                for way in range(2)
                for partner, each in self._beside(nic, (other, way)).items()
                if partner not in self.named and not (each.probes and self._paths.is_excused((other, way), each))
            }
            if slow and not any(each.probes for each in slow.values()):
                wanted.append((max(map(self._paths.tried_at, slow)), min(slow, key=self._paths.tried_at)))
        self.probes.update(path for at, path in sorted(wanted)[:1] if now - at >= AGAIN_SECONDS)

    def _needs_repeat(self, now: float, end: End, slow: Mapping[Nic, Reading], panel: list[Nic]) -> bool:
        """Asks for new probes with all hosts of a proof, if other faults may have caused some of its measurements."""
        is_dead = all(each.is_dead and each.probes for each in slow.values())
        if self._paths.are_too_fast or is_dead or self._is_only_fault(now, end[0], panel):
            return False
        # It keeps its own results, since readings expire while probes wait for their budget.
        since, new = self._cases[end[0]].repeats.setdefault(end[1], (now, set()))
        new.update(
            partner
            for partner, each in slow.items()
            if each.probed_at > since and self._count_witnesses(end[1], [each])
        )
        hosts = {host for host, _ in panel} - {host for host, _ in new}
        old = [each for each in slow if each not in new and (each[0] in hosts or len(new) < _WITNESSES)]
        self.probes.update(sorted((path_of(end, each) for each in old), key=self._paths.tried_at)[:1])
        return bool(old)

    def _is_only_fault(self, now: float, nic: Nic, panel: list[Nic]) -> bool:
        """Whether the hosts of a NIC and its panel have no other recent mark or slow path."""
        others = {other for host, _ in (nic, *panel) for other in self._nics_of(host)} - {nic}
        readings = (each for other in others for way in range(2) for each in self._paths.of((other, way)).items())
        return others.isdisjoint(self._marked_at) and not any(
            partner != nic and (each.probes > 1 or each.used_at > now - _STALL_SECONDS) for partner, each in readings
        )

    def _accusers(self, nic: Nic, health: float) -> list[tuple[Nic, bool]]:
        """Returns the partner on each path that this health would explain, and whether it is excused."""
        return [
            (partner, self._paths.is_excused((partner, 1 - way), each))
            for way in range(2)
            for partner, each in self._slow((nic, way), health).items()
            if each.is_firm
        ]

    def _find_rivals(self, nic: Nic, health: float) -> None:
        for way in range(2):
            used = ((partner, each) for partner, each in self._paths.of((nic, way)).items() if each.is_used)
            self._cases[nic].users.update(partner for partner, each in used if each.speeds[way] <= health + MARGIN)
        if accusers := self._accusers(nic, health):
            self._cases[nic].rivals = {partner for partner, is_excused in accusers if not is_excused}
            self._cases[nic].partners = {partner for partner, _ in accusers}

    def _examine_host(self, nic: Nic, health: float, marked: Mapping[Nic, float]) -> None:
        """If all NICs of a host are slow, tells the host from one other host, and from a trunk."""
        case = self._cases[nic]
        case.is_host, case.alike = False, set()
        if not self.is_whole_host(nic, health, marked):
            return
        own = self._nics_of(nic[0])
        accusers = [[each for each in self._accusers(its, health / _ALIKE) if each[0] not in self.named] for its in own]
        hosts = [{partner[0] for partner, _ in its} for its in accusers]
        doubted = [
            its_hosts
            for its, its_hosts in zip(accusers, hosts, strict=True)
            if len(its_hosts) < _WITNESSES and not any(is_excused for _, is_excused in its)
        ]
        panel = self._paths.panel(nic, self.named)
        is_surveyed = self._paths.is_complete(panel) and all(host in its for its in hosts for host, _ in panel)
        is_alone = all(other in self.named for host, _ in panel for other in self._nics_of(host) if other in marked)
        case.is_host = is_alone and is_surveyed and not doubted and self._is_probed_with(panel, own, health / _ALIKE)
        case.alike = {*own, *(other for its in doubted for host in its for other in self._nics_of(host))}

    def _is_probed_with(self, panel: list[Nic], own: list[Nic], health: float) -> bool:
        """Whether probes have been slow on all NICs, and with all hosts of a panel. A slow rank slows only flows."""
        probed = [
            {partner[0] for way in range(2) for partner, each in self._slow((nic, way), health).items() if each.probes}
            for nic in own
        ]
        return self._paths.are_too_fast or (all(probed) and {host for host, _ in panel} <= set().union(*probed))

    def _is_proven(self, end: End, slow: Mapping[Nic, Reading], panel: list[Nic], marked: Collection[Nic]) -> bool:
        nic, far = end[0], 1 - end[1]
        # A marked partner may be fast because it has recovered, unless the path is still slow since.
        excused = {
            partner: each
            for partner, each in slow.items()
            if self._paths.is_excused((partner, far), each) and (each.witnessed[far] or partner not in marked)
        }
        firm = [each for each in excused.values() if each.is_firm]
        witnessed = sum(each.witnessed[far] for each in firm)
        if not witnessed or self._count_witnesses(end[1], excused.values()) < _WITNESSES:
            return False
        if self._is_out_of_date(nic, slow):
            return False
        if not {host for host, _ in panel} <= {host for host, _ in excused} or self._is_shared_by_siblings(
            end, excused
        ):
            return False
        if not self._paths.is_complete(panel) and not all(each.is_dead for each in firm):
            return False
        # A probe that is much slower than the flows has met another fault. An agent that cannot fill a NIC is often
        # the bottleneck of a single probe.
        least = max(each.speeds[end[1]] for each in firm) - MARGIN
        if sum(each.probes > 0 and each.speeds[end[1]] >= least for each in firm) > self._paths.are_too_fast:
            return True
        # Only flows can measure such a NIC, and only the host's other NICs can show that its ranks are fast.
        return self._paths.are_too_fast and self._has_fast_ranks(nic[0], marked) and witnessed > 1

    def _is_out_of_date(self, nic: Nic, slow: Mapping[Nic, Reading]) -> bool:
        """Whether all that tells against a NIC is older than its mark, so that it may have been repaired."""
        return all(
            each.is_older_than(self._cases[nic].since) for other, each in slow.items() if other not in self.named
        )

    def _has_fast_ranks(self, host: int, marked: Collection[Nic]) -> bool:
        return self._shared and any(nic not in marked for nic in self._nics_of(host))

    def _count_witnesses(self, way: int, readings: Collection[Reading]) -> int:
        """Counts the paths on which an end was the bottleneck. It has the same speed on all of those."""
        measured = [each.speeds[way] for each in readings if each.crowded or each.measured_at > -math.inf]
        least = _SAME * max(measured, default=0.0) - _NOISE
        slow = (each for each in readings if (each.is_firm and not each.is_doubtful) or self._is_below_its_share(each))
        return sum(each.speeds[way] >= least for each in slow)

    def _is_below_its_share(self, reading: Reading) -> bool:
        """Whether a path's probes have all got less than a busy NIC would leave them."""
        best = reading.best * max(1, len(self._ids) - 1)
        return any(reading.crowded >= probes and best < share for probes, share in _LEAST_SHARES.items())

    def _is_shared_by_siblings(self, end: End, slow: Mapping[Nic, Reading]) -> bool:
        """Whether the ranks find all other NICs of the host as slow with one of these hosts, as behind a trunk."""
        (host, rail), way = end
        speeds = {partner[0]: each.speeds[way] for partner, each in slow.items() if each.is_firm}
        siblings = [(host, other) for other in np.flatnonzero(self._ids[host]).tolist() if other != rail]
        return bool(siblings) and all(
            any(
                each.is_used and partner[0] in speeds and _are_alike(each.speeds[way], speeds[partner[0]])
                for partner, each in self._beside(end[0], (other, way)).items()
                if partner not in self.named and other not in self.named
            )
            for other in siblings
        )

    def _survey(
        self, now: float, end: End, slow: Mapping[Nic, Reading], panel: list[Nic], marked: Mapping[Nic, float]
    ) -> None:
        """Asks for one probe of an end, and for those of its partners with other NICs."""
        paths, far = self._paths, 1 - end[1]
        again = 0.0 if now - self._cases[end[0]].since < SURVEY_SECONDS else AGAIN_SECONDS
        doubted = [partner for partner, each in slow.items() if not paths.is_excused((partner, far), each)]
        doubted = sorted(doubted, key=lambda partner: (partner in marked, partner not in panel))[: _WITNESSES + 1]
        self.witnesses += [*doubted, *panel]
        for partner in doubted:
            path = paths.control((partner, far), marked)
            if path is not None and now - paths.tried_at(path) >= again:
                self.probes.add(path)
        others = [other for other in panel if other not in slow] or [
            other
            for other in paths.candidates(end[0], marked)
            if other not in doubted
            and not paths.is_useless(end, other)
            and not (other in slow and slow[other].probes and slow[other].witnessed[far])
        ]
        wanted = [path_of(end, other) for other in others or panel]
        if wanted and all(now - paths.tried_at(path) >= again / len(wanted) for path in wanted):
            self.probes.add(min(wanted, key=paths.tried_at))

    def _unsure(self, now: float, marked: Mapping[Nic, float]) -> Iterator[Cause]:
        """Groups the marked NICs that are not named with the partners that may be at fault instead."""
        done: set[Nic] = set(self.named)
        for nic, health in sorted(marked.items()):
            if nic in done or self._cases[nic].is_recovering:
                continue
            if (peer := self._paths.cabled_to(nic)) is not None:
                done.add(peer)
                yield Cause("unsure", tuple(sorted((nic, peer))), min(health, marked.get(peer, 1.0)))
                continue
            case = self._cases[nic]
            case.is_doubtful |= bool(self.named)
            if case.rivals is None or case.partners <= self.named.keys() or set() < case.users <= self.named.keys():
                continue  # not measured, like an inherited mark, or explained
            if (case.is_doubtful or health > _MILD) and now - case.since < DOUBT_SECONDS:
                continue
            rivals = case.rivals - self.named.keys()
            if case.is_host and len(rivals) != 1:
                kind, nics = "host", case.alike
            else:
                kind, nics = "unsure", {nic, *(case.alike - self.named.keys())}
                for others in (rivals, case.users - self.named.keys()):
                    nics |= others if len(others) <= _WITNESSES else others & marked.keys()
            done |= nics
            if kind == "unsure" and not case.users:  # no flow tells which of the marks nearby has led to this one
                nics |= {each for each in self._paths.candidates(nic, self.named) if each in marked}
            yield Cause(kind, tuple(sorted(nics)), health, is_open=now - case.since < SURVEY_SECONDS)


def _are_alike(one: float, other: float) -> bool:
    return min(one, other) + _NOISE >= _ALIKE * max(one, other)
