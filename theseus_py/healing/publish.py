"""Chooses the records for the job log when the health of NICs changes.

Each health map gets one schedule per collective and size class, usable while the attribute `healing` holds the map's
number. `healing` is set last, so that no rank sees the number before the schedules. The number 0 means healthy, and
restores the normal schedules. All state is in the log, so a new leader continues where the last one stopped.

There are two kinds of schedule. The communicator of all ranks gets plans from a linear program, if the cluster is small
and even enough, and all ranks share all NICs. All other communicators get `multilevel` with the list of slow NICs,
and derive their own plans. So does every Reduce. The benchmark `planners` shows what the linear program gains.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.layout import STEPS, rounded_down
from theseus_py.healing.plan import LARGEST_TABLE, Kind, chunks_for, multilevel_for, plan_for, predicted_time
from theseus_py.healing.solve import COLLECTIVES, Collective, NoWay, as_health
from theseus_py.record import HEALING_PREFIX

Record = dict[str, Any]

HEALTH = "nic_health"  # array, index host * rails + rail
IDS = "nic_ids"  # the id of the NIC at each index of HEALTH; 0: none
HEALING = "healing"  # the number of the map in use; 0: none
CAPACITY = "nic_capacity"  # the learned bytes per second of a NIC; 0: unknown
MAPS_KEPT = 8
LONGEST_ARGUMENTS = 32768 - len("healed:")
_SMALLEST = 256 << 10  # bytes; smaller requests are bound by latency
_LARGEST = 1 << 30
_MAX_PROGRAM_HOSTS = 32  # planning takes over a second at 64 hosts
_MAX_LISTED_NICS = 1500  # what fits into LONGEST_ARGUMENTS
_GENERAL: tuple[Collective | Literal["Reduce"], ...] = (*COLLECTIVES, "Reduce")  # Reduce has no linear program
_NAME = re.compile(rf"{re.escape(HEALING_PREFIX)}(\d+)\.(\w+)\.(\d+)")


@dataclass(frozen=True)
class GainRule:
    """Heals where a plan is predicted to gain more than `least` of the time, until it gains less than `keep`."""

    least: float = 0.10
    keep: float = 0.05

    def wants(self, worst: float, gain: float, healing: bool) -> bool:
        return gain > (self.keep if healing else self.least)


@dataclass(frozen=True)
class ThetaRule:
    """Heals where the health of a NIC is below `theta` (the paper's rule), until all are above by `margin`."""

    theta: float = 0.5
    margin: float = 0.125

    def wants(self, worst: float, gain: float, healing: bool) -> bool:
        return worst < self.theta + (self.margin if healing else 0.0)


@dataclass(frozen=True)
class Cluster:
    """The job's hosts. `ranks_per_host` is 0 if they differ. `shared`: every rank uses all NICs of its host.

    `nics` has the id of each NIC by host and rail, and 0 where a host has fewer than `rails`. Without it, only the
    communicator of all ranks of a small cluster is planned for.
    """

    hosts: int
    rails: int
    ranks_per_host: int = 1
    nics: tuple[tuple[int, ...], ...] = ()
    shared: bool = True

    @property
    def suits_linear_program(self) -> bool:
        return self.shared and self.ranks_per_host > 0 and self.hosts <= _MAX_PROGRAM_HOSTS

    @property
    def has_nic(self) -> NDArray[np.bool_]:
        """Returns whether each place of the health map stands for a NIC."""
        return np.array(self.nics) > 0 if self.nics else np.ones((self.hosts, self.rails), dtype=np.bool_)

    @property
    def ranks(self) -> int:
        return self.hosts * self.ranks_per_host


@dataclass
class Published:
    """The healing state in the job log."""

    health: dict[int, float] = field(default_factory=dict)  # index: value, where it is not 1
    healing: int = 0
    capacity: float = 0.0
    maps: dict[int, dict[str, str]] = field(default_factory=dict)  # number: algorithm by schedule name, oldest first
    newest: int = 0
    defined: set[str] = field(default_factory=set)
    ids: dict[int, int] = field(default_factory=dict)  # index: NIC id
    length: int = 0  # of the attribute HEALTH

    @property
    def slow_nics(self) -> dict[int, float]:
        """Returns the health of the NICs below 1, by id."""
        return {self.ids[index]: value for index, value in self.health.items() if value < 1 and index in self.ids}

    def take(self, record: Mapping[str, Any]) -> None:
        """Takes in a record of the log, ours or not."""
        kind, name = record["kind"], str(record["name"])
        if kind == "attribute":
            self.defined.add(name)
            if name == HEALTH:
                self.length = int(record["length"])
        elif kind == "update" and name == IDS:
            self.ids |= {int(index): int(value) for index, value in record["elements"]}
        elif kind == "update" and name == HEALTH:
            self.health |= {int(index): float(value) for index, value in record["elements"]}
        elif kind == "update" and name == HEALING:
            self.healing = int(record["elements"][0][1])
        elif kind == "update" and name == CAPACITY:
            self.capacity = float(record["elements"][0][1])
        elif (ours := _NAME.fullmatch(name)) is not None:
            number = int(ours[1])
            if kind == "schedule":
                self.maps.setdefault(number, {})[name] = str(record["algorithm"])
                self.newest = max(self.newest, number)
            elif kind == "removal" and number in self.maps:
                self.maps[number].pop(name, None)
                if not self.maps[number]:
                    del self.maps[number]


def decide(
    published: Published,
    health: Sequence[Sequence[float]] | NDArray[np.float64],
    cluster: Cluster,
    rule: GainRule | ThetaRule | None = None,
    kind: Kind = "unequal",
    first: Collection[tuple[str, int]] = (),
) -> list[Record]:
    """Returns the records to append for the current health map, in order; none if the log is up to date.

    `published` is not modified. It is updated when the records come back from the log. With `first`, only the linear
    programs for those collectives and sizes are solved, so that a job that is not yet healed gets them sooner. The next
    call without it completes the map.
    """
    now = rounded_down(as_health(health))
    if now.shape != (cluster.hosts, cluster.rails):
        raise ValueError(f"the map is of {now.shape[0]} hosts of {now.shape[1]} rails, the cluster is not")
    records = _definitions(published, cluster) + _health_records(published, now, cluster)
    rule, is_healing = rule or GainRule(), published.healing != 0
    if first and cluster.suits_linear_program and not is_healing and now.min() < 1:
        schedules = _programmed(now, cluster, rule, kind, is_healing, first)
        number = _number_with(published, schedules)
    else:
        schedules = _schedules(now, cluster, rule, kind, is_healing)
        number = _number_for(published, schedules, now)
    if number not in published.maps or _is_part_of(published.maps[number], schedules):
        fresh = (_schedule(number, made, cluster) for made in schedules)
        records += [record for record in fresh if record["name"] not in published.maps.get(number, ())]
    if number != published.healing:
        records.append({"kind": "update", "name": HEALING, "elements": [[0, number]]})
    return records + _removals(published, number)


# A learned speed is published if it differs from the one in the log by this factor.
_WORTH_A_RECORD = 0.1


def learned(published: Published, usual: float) -> list[Record]:
    """Returns the records that publish the learned NIC speed (bytes per second), unless the log has a similar value."""
    if usual <= 0 or abs(usual - published.capacity) <= _WORTH_A_RECORD * usual:
        return []
    return [*_defined(published, [(CAPACITY, 1, 0.0)]), {"kind": "update", "name": CAPACITY, "elements": [[0, usual]]}]


def size_classes() -> list[tuple[int, int, int]]:
    """Returns (from, below, size to plan for) in bytes: classes of powers of 4, joined where their plans are equal."""
    classes: list[tuple[int, int, int]] = []
    size = _SMALLEST
    while size <= _LARGEST:
        if classes and chunks_for("AllReduce", classes[-1][2], 1) == chunks_for("AllReduce", size, 1):
            classes[-1] = (classes[-1][0], size * 4, classes[-1][2])
        else:
            classes.append((size, size * 4, size))
        size *= 4
    classes[-1] = (classes[-1][0], 0, classes[-1][2])
    return classes


@dataclass(frozen=True)
class _Made:
    collective: Collective | Literal["Reduce"]
    low: int
    below: int
    algorithm: str

    @property
    def is_general(self) -> bool:
        return self.algorithm.startswith("multilevel:")

    @property
    def slot(self) -> str:
        """Returns the schedule's name without the map's number."""
        return f"{self.collective}{'_any' if self.is_general else ''}.{self.low}"


def _schedules(
    health: NDArray[np.float64], cluster: Cluster, rule: GainRule | ThetaRule, kind: Kind, healing: bool
) -> list[_Made]:
    """Returns the schedules that the rule wants for this map."""
    worst = float(health.min())
    if worst == 1.0:
        return []
    made = _programmed(health, cluster, rule, kind, healing) if cluster.suits_linear_program else []
    has_sub_groups = bool(cluster.nics) and cluster.ranks > 2
    # The gain of splitting each host's traffic over its NICs in proportion to their speeds.
    has_nic = cluster.has_nic
    means = health.mean(axis=1, where=has_nic | ~has_nic.any(axis=1, keepdims=True))
    gain = 1 - worst / max(float(means.min()), 1 / STEPS / cluster.rails)
    if (has_sub_groups or not cluster.suits_linear_program) and (made or rule.wants(worst, gain, healing)):
        made += _general(health, cluster)
    return made


def _general(health: NDArray[np.float64], cluster: Cluster) -> list[_Made]:
    """Returns schedules for any communicator (csrc/compiler/algorithms/multilevel/arguments.h)."""
    ids = np.array(cluster.nics or range(health.size)).reshape(health.shape)
    slow = sorted((health[host, rail], host, rail) for host, rail in np.argwhere(health < 1).tolist())
    percents = [(int(ids[host, rail]), int(speed * 100)) for speed, host, rail in slow[:_MAX_LISTED_NICS]]
    return [
        _Made(collective, low, below, multilevel_for(size, percents))
        for collective in _GENERAL
        for low, below, size in size_classes()
    ]


def _programmed(
    health: NDArray[np.float64],
    cluster: Cluster,
    rule: GainRule | ThetaRule,
    kind: Kind,
    healing: bool,
    only: Collection[tuple[str, int]] = (),
) -> list[_Made]:
    """Returns the linear program's schedules for the communicator of all ranks: all, or `only` for some requests."""
    worst = float(health.min())
    made: list[_Made] = []
    for collective in COLLECTIVES:
        if collective == "Broadcast" and cluster.hosts**2 * cluster.rails > LARGEST_TABLE:
            continue  # a part for each root would be too long
        for low, below, size in size_classes():
            if only and not any(name == collective and low <= each < (below or np.inf) for name, each in only):
                continue
            try:
                best = plan_for(collective, health, size, ranks_per_host=cluster.ranks_per_host, kind=kind)
            except NoWay:
                continue
            # A normal schedule spreads evenly and so waits for the worst NIC.
            gain = 1 - best.predicted * worst
            if rule.wants(worst, gain, healing) and len(best.arguments) <= LONGEST_ARGUMENTS:
                made.append(_Made(collective, low, below, best.algorithm))
    return made


def _number_for(published: Published, schedules: Sequence[_Made], health: NDArray[np.float64]) -> int:
    """Returns the map to use: 0, the one in use while good enough, a known one of the same plans, or a new one."""
    if not schedules:
        return 0
    wanted = sorted(made.algorithm for made in schedules)
    current = published.maps.get(published.healing)
    if current is not None and (_is_good_enough(current, schedules, health) or _is_part_of(current, schedules)):
        return published.healing
    for number, algorithms in published.maps.items():
        if sorted(algorithms.values()) == wanted:
            return number
    return published.newest + 1


def _number_with(published: Published, schedules: Sequence[_Made]) -> int:
    """Returns the newest map that has all these schedules, or a new one; 0 without schedules."""
    wanted = {(made.slot, made.algorithm) for made in schedules}
    known = [number for number, algorithms in published.maps.items() if wanted <= _by_slot(algorithms)]
    return max(known, default=published.newest + 1) if wanted else 0


def _is_part_of(algorithms: Mapping[str, str], schedules: Sequence[_Made]) -> bool:
    return _by_slot(algorithms) <= {(made.slot, made.algorithm) for made in schedules}


def _by_slot(algorithms: Mapping[str, str]) -> set[tuple[str, str]]:
    return {(name.split(".", 2)[2], algorithm) for name, algorithm in algorithms.items()}


# How much slower than a fresh plan the current one may be. A new plan costs a switch, and the map is coarse.
_TOLERANCE = 0.03


def _is_good_enough(current: Mapping[str, str], schedules: Sequence[_Made], health: NDArray[np.float64]) -> bool:
    fresh = {made.slot: made for made in schedules}
    if fresh.keys() != {name.split(".", 2)[2] for name in current}:
        return False
    if all(made.is_general for made in schedules):
        return sorted(current.values()) == sorted(made.algorithm for made in schedules)
    for name, algorithm in current.items():
        made = fresh[name.split(".", 2)[2]]
        if made.is_general or made.collective == "Reduce":
            continue  # they stay as long as the programmed ones do
        best = predicted_time(made.collective, made.algorithm, health)
        if predicted_time(made.collective, algorithm, health) > (1 + _TOLERANCE) * best:
            return False
    return True


def _schedule(number: int, made: _Made, cluster: Cluster) -> Record:
    usable = f"{HEALING} == {number} and bytes >= {made.low}"
    if made.below:
        usable += f" and bytes < {made.below}"
    if not made.is_general:
        usable += f" and ranks == {cluster.ranks} and hosts == {cluster.hosts} and rails == {cluster.rails}"
    elif cluster.suits_linear_program and made.collective != "Reduce":
        usable += f" and (ranks != {cluster.ranks} or rails != {cluster.rails})"  # GPUs may use only their near NICs
    return {
        "kind": "schedule",
        "name": f"{HEALING_PREFIX}{number}.{made.slot}",
        "collective": made.collective,
        "root": -1,
        "algorithm": made.algorithm,
        "usable": usable,
        "score": "0",
        "replaces": "",
    }


def _definitions(published: Published, cluster: Cluster) -> list[Record]:
    length = published.length or cluster.hosts * cluster.rails
    ids = [(IDS, length, 0.0)] if cluster.nics else []
    return _defined(published, [*ids, (HEALTH, length, 1.0), (HEALING, 1, 0.0)])


def _defined(published: Published, wanted: Iterable[tuple[str, int, float]]) -> list[Record]:
    return [
        {"kind": "attribute", "name": name, "hook": "exogenous", "length": length, "initial": initial}
        for name, length, initial in wanted
        if name not in published.defined
    ]


def _health_records(published: Published, health: NDArray[np.float64], cluster: Cluster) -> list[Record]:
    """Returns the updates of the NICs' ids and health. Only NICs that have been slow have their id in the log."""
    values = health.ravel().tolist()
    places = {index: index for index, value in enumerate(values) if value < 1}  # in the map, by index in the log
    if published.length not in (0, len(values)):
        # An attribute keeps its length, so after the job's NICs have changed, the slowest take the first indices.
        places = dict(enumerate(sorted(places, key=values.__getitem__)[: published.length]))
    wanted = dict.fromkeys(published.health, 1.0) | {index: values[place] for index, place in places.items()}
    records = _update(HEALTH, wanted, published.health, 1.0)
    if not cluster.nics:
        return records
    ids = {index: cluster.nics[place // cluster.rails][place % cluster.rails] for index, place in places.items()}
    slow = set(ids.values())
    vacated = {index: 0 for index, nic in published.ids.items() if nic in slow}  # no NIC may have two indices
    return _update(IDS, vacated | ids, published.ids, 0) + records


def _update(name: str, wanted: Mapping[int, float], current: Mapping[int, float], initial: float) -> list[Record]:
    changed = [[index, value] for index, value in sorted(wanted.items()) if current.get(index, initial) != value]
    return [{"kind": "update", "name": name, "elements": changed}] if changed else []


def _removals(published: Published, number: int) -> list[Record]:
    """Retires all but the newest maps, and never the one in use."""
    numbers = sorted({*published.maps, number} - {0})
    kept = {*numbers[-MAPS_KEPT:], number, published.healing}
    names: Iterable[str] = (
        name for each in numbers if each not in kept for name in sorted(published.maps.get(each, {}))
    )
    return [{"kind": "removal", "name": name} for name in names]
