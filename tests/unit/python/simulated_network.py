"""A fluid model of a job on a faulty network, which yields flow counters and the outcomes of probes.

Speeds are fractions of a healthy NIC's. The job repeats one collective, split over the rails by the NICs' marks.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

Nic = tuple[int, int]  # host, and place in the host's list
Path = tuple[Nic, Nic]
Link = tuple[object, ...]  # anything that flows share


class Shape(NamedTuple):
    hosts: int
    rails: int
    ring: bool  # else all-to-all
    isolated: bool  # no path leads from one rail to another
    shifted: bool  # each host lists its NICs from another rail on
    failover: bool
    direct: bool = True  # healed plans exchange data between all hosts, as those of the linear program do
    cabled: bool = False  # there is no switch: each host's second NIC is cabled to the first of the next host
    switched: bool = False  # the ranks use the NICs as if they were `cabled`, although there is a switch
    detours: bool = False  # the net plugin loads the paths by their true speeds, whatever is marked

    def nic(self, host: int, rail: int) -> Nic:
        return host, (rail - host * self.shifted) % self.rails

    def rail(self, nic: Nic) -> int:
        return (nic[1] + nic[0] * self.shifted) % self.rails

    def other_end(self, nic: Nic) -> Nic:
        return (nic[0] + 2 * nic[1] - 1) % self.hosts, 1 - nic[1]

    def has_route(self, path: Path) -> bool:
        if self.cabled and not self.switched:
            return path[1] == self.other_end(path[0])
        return not self.isolated or self.rail(path[0]) == self.rail(path[1])

    def bundles(self, *, healed: bool = False) -> list[list[Path]]:
        """Returns the paths of each pair of hosts that exchange data."""
        if self.cabled:
            nics = itertools.product(range(self.hosts), range(2))
            return [[(nic, self.other_end(nic))] for nic in nics]
        pairs, is_ring = itertools.permutations(range(self.hosts), 2), self.ring and not (healed and self.direct)
        used = [(src, dst) for src, dst in pairs if not is_ring or dst == (src + 1) % self.hosts]
        return [[(self.nic(src, rail), self.nic(dst, rail)) for rail in range(self.rails)] for src, dst in used]


class Fault(NamedTuple):
    """`where` is a NIC, a path, the hosts on one side of a trunk, or the host of a rank."""

    kind: str  # nic, path, trunk or rank
    where: object
    left: float
    ways: tuple[int, ...] = (0, 1)

    def links(self, path: Path) -> list[int]:
        """Returns the directions of this fault that a flow passes. Its acknowledgements need the opposite one."""
        found = []
        for way, (nic, other) in enumerate((path, path[::-1])):
            if self.kind == "trunk":
                is_here = nic[0] in self.where and other[0] not in self.where
            else:
                is_here = self.where == {"nic": nic, "path": (nic, other), "rank": nic[0]}[self.kind]
            if is_here and (way in self.ways or self.left == 0):
                found.append(way)
        return found


class Seen(NamedTuple):
    moved: float
    backlogged: float  # the fraction of the time
    avoided: bool


class Network:
    """The steady state under some faults, and the marks of NICs that the plan knows.

    `stale`: paths that failover still avoids, whatever their speed.
    """

    def __init__(
        self, shape: Shape, faults: Sequence[Fault], marks: Mapping[Nic, float], stale: Collection[Path] = ()
    ) -> None:
        self._shape, self._faults = shape, faults
        amounts: dict[Path, float] = {}
        avoided: set[Path] = set()
        self.bad: set[Path] = set()  # what failover avoids for a reason
        slowest = min(marks, key=marks.get, default=None)
        for paths in shape.bundles(healed=bool(marks)):
            if shape.cabled:  # plans leave out one slow cable, and failover has the management network
                if slowest in paths[0] and marks[slowest] < 2 / 3:
                    continue
                if shape.failover and min(self._links(paths[0], of_ranks=False).values()) < 0.15:
                    self.bad.add(paths[0])
                    avoided.add(paths[0])
                    continue
            weights = {path: min(marks.get(part, 1.0) for part in path) for path in paths}
            best = max(weights.values())
            weights = {path: weight or 1.0 for path, weight in weights.items() if weight >= 0.2 * best}
            speeds = {path: min(self._links(path, of_ranks=False).values()) for path in paths}
            if shape.detours:
                weights = {path: speed for path, speed in speeds.items() if speed > 0}
            self.bad |= {path for path in weights if shape.failover and speeds[path] < 0.15 * max(speeds.values())}
            weights = {path: weights[path] for path in weights if path not in self.bad and path not in stale}
            weights = weights or {max(paths, key=speeds.get): 1.0}
            avoided |= {path for path in paths if (path in self.bad or path in stale) and path not in weights}
            amounts |= {path: weight / sum(weights.values()) for path, weight in weights.items()}
        self.flows = self._run(amounts) | dict.fromkeys(avoided, Seen(0.0, 0.01, True))
        self._load: defaultdict[Link, float] = defaultdict(float)
        self._users: defaultdict[Link, float] = defaultdict(float)
        for path, seen in self.flows.items():
            for link in self._links(path, of_ranks=False):
                self._load[link] += seen.moved
                self._users[link] += seen.backlogged * (seen.moved > 0)

    def _links(self, path: Path, *, of_ranks: bool) -> dict[Link, float]:
        """Returns the speed of all that a flow passes."""
        links: dict[Link, float] = {(path[way], way): 1.0 for way in range(2)}
        if not self._shape.has_route(path):
            links["no route",] = 0.0
        for fault in self._faults:
            for way in fault.links(path):
                if fault.kind == "nic":
                    links[path[way], way] = min(links[path[way], way], fault.left)
                elif fault.kind != "rank":
                    links[fault, way] = fault.left
                elif of_ranks:
                    links[fault, way] = fault.left * self._shape.rails
        return links

    def _run(self, amounts: dict[Path, float]) -> dict[Path, Seen]:
        """Runs one collective, in which flows share each link fairly and the job waits for the last."""
        links = {path: self._links(path, of_ranks=True) for path in amounts}
        if stuck := [path for path in amounts if min(links[path].values()) == 0]:
            return dict.fromkeys(stuck, Seen(0.0, 1.0, False))
        waiting, ended, now = dict(amounts), {}, 0.0
        while waiting:
            rates = _fair_rates({path: links[path] for path in waiting})
            step = min(waiting[path] / rates[path] for path in waiting)
            now += step
            waiting = {path: left - step * rates[path] for path, left in waiting.items()}
            ended |= {path: now for path, left in waiting.items() if left < 1e-9}
            waiting = {path: left for path, left in waiting.items() if path not in ended}
        return {path: Seen(amounts[path] / now, at / now, False) for path, at in ended.items()}

    def speed(self, path: Path) -> float:
        """Returns what a path can carry while the job sends nothing."""
        return min(self._links(path, of_ranks=False).values())

    def probe(self, path: Path, most: float, share: float) -> tuple[float, float, float]:
        """Returns a probe's rate, and the job's traffic at both ends meanwhile.

        The agent sends at `most`. On a full link, it gets `share` of what a flow of the job gets.
        """
        links = self._links(path, of_ranks=False)
        room = {
            link: max(speed - self._load[link], speed * share / (share + self._users[link]))
            for link, speed in links.items()
        }
        rate = min(most, *room.values())
        source, destination = (min(self._load[end], links[end] - rate) for end in zip(path, range(2), strict=True))
        return rate, source, destination


def _fair_rates(links: Mapping[Path, Mapping[Link, float]]) -> dict[Path, float]:
    room = {link: speed for its in links.values() for link, speed in its.items()}
    rates: dict[Path, float] = {}
    while active := [path for path in links if path not in rates]:
        users = Counter(link for path in active for link in links[path])
        level = min(room[link] / count for link, count in users.items())
        full = {link for link, count in users.items() if room[link] / count <= level * (1 + 1e-9)}
        for path in (each for each in active if not full.isdisjoint(links[each])):
            rates[path] = level
            for link in links[path]:
                room[link] -= level
    return rates
