"""The job's physical NICs, and their places in the health map."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import Nic
from theseus_py.healing.causes import Cause

MAX_NICS_PER_HOST = 256
STEPS = 16  # health is a multiple of 1 / STEPS
# Below this health the steps are finer, since a sixteenth is a large part of what is left.
_FINE_BELOW = 0.125
_FINE_STEPS = 64
_DIRECTIONS: dict[tuple[int, ...], str] = {(0,): "send", (1,): "receive"}


def rounded_down(health: Any) -> Any:
    """Rounds a health, or an array of them, down to a value that the map can hold."""
    steps = np.where(health < _FINE_BELOW, _FINE_STEPS, STEPS)
    return np.floor(np.clip(health, 0.0, 1.0) * steps + 1e-9) / steps


class NicInfo(msgspec.Struct, frozen=True, array_like=True):
    """A physical NIC. The ranks derive its id (csrc/schedule/topology.h)."""

    id: Annotated[int, msgspec.Meta(gt=0, lt=1 << 53)]
    name: str
    address: str
    rate: Annotated[float, msgspec.Meta(ge=0)]  # bytes per second; 0: not given


class Inventory(msgspec.Struct, frozen=True, array_like=True):
    """The NICs that a host's ranks use. `shared`: every rank lists all of them, in this order."""

    host_name: str = ""
    ranks: int = 0
    shared: bool = True
    nics: Annotated[tuple[NicInfo, ...], msgspec.Meta(max_length=MAX_NICS_PER_HOST)] = ()


def nics_of(head: Mapping[str, Any]) -> list[NicInfo]:
    """Returns the NICs in the head of a process's flow page, without the backups, which no plan uses."""
    used = sorted((nic for nic in head["nics"] if not nic["backup"]), key=lambda nic: nic["place"])
    return [NicInfo(nic["id"], nic["name"], nic["address"], float(nic["rate"])) for nic in used]


def inventory_of(host_name: str, ranks: Sequence[Sequence[NicInfo]]) -> Inventory:
    """Returns a host's inventory from the NICs of each rank. The order does not depend on that of the ranks."""
    lists = {tuple(nics) for nics in ranks if nics}
    nics = list({nic.id: nic for each in sorted(lists, key=repr) for nic in each}.values())
    shared = all(len(each) == len(nics) for each in lists) and len(lists) <= 1
    if not shared:  # eth2 comes before eth10
        nics.sort(key=lambda nic: (len(nic.name), nic.name, len(nic.address), nic.address))
    return Inventory(host_name, len(ranks), shared, tuple(nics))


class Layout:
    """The NICs of all hosts as a table, hosts x rails. `ids` is 0 where a host has fewer NICs than another."""

    def __init__(self, hosts: Sequence[str], inventories: Sequence[Inventory]) -> None:
        self.hosts, self.inventories = tuple(hosts), tuple(inventories)
        self.rails = max(len(inventory.nics) for inventory in inventories)
        self.ids = np.zeros((len(hosts), self.rails), dtype=np.int64)
        self._rates = np.ones(self.ids.shape)
        self._places: dict[int, Nic] = {}
        for host, inventory in enumerate(inventories):
            for rail, nic in enumerate(inventory.nics):
                self.ids[host, rail], self._rates[host, rail] = nic.id, nic.rate
                self._places[nic.id] = host, rail

    @property
    def capacity(self) -> NDArray[np.float64] | None:
        """Each NIC's bytes per second if all are given; None if the speed must be learned."""
        return self._rates if (self._rates > 0).all() else None

    @property
    def is_virtual(self) -> bool:
        """Whether all NICs are virtual, and probes can tell them apart by their addresses."""
        hosts = (inventory.nics for inventory in self.inventories)
        return all(len({nic.address for nic in nics if nic.rate > 0}) == len(nics) for nics in hosts)

    @property
    def is_shared(self) -> bool:
        """Whether all hosts have equally many NICs, and every rank uses all of its host's."""
        return all(inventory.shared and len(inventory.nics) == self.rails for inventory in self.inventories)

    @property
    def ranks_per_host(self) -> int:
        """The number of ranks of each host; 0 if the hosts differ."""
        counts = {inventory.ranks for inventory in self.inventories}
        return counts.pop() if len(counts) == 1 else 0

    def nic(self, place: Nic) -> NicInfo:
        return self.inventories[place[0]].nics[place[1]]

    def by_place(self, values: Mapping[int, float]) -> dict[Nic, float]:
        """Returns values that are given by NIC id by host and rail, without those of unknown NICs."""
        return {self._places[nic]: value for nic, value in values.items() if nic in self._places}

    def names_of(self, ids: Iterable[int]) -> dict[tuple[str, str], int]:
        """Returns the known NICs among `ids` by their host and name."""
        places = (self._places[each] for each in ids if each in self._places)
        return {(self.hosts[place[0]], self.nic(place).name): self.nic(place).id for place in places}

    def slow_nics(
        self, marked: Mapping[Nic, float], named: Mapping[Nic, tuple[int, ...]], speeds: Mapping[Nic, float]
    ) -> list[dict[str, Any]]:
        """Describes the named NICs, slowest first. `avoidable`: another NIC of the host can take over load."""
        described = []
        for health, (host, rail) in sorted((marked[nic], nic) for nic in named):
            best = max(marked.get((host, each), 1.0) for each in range(len(self.inventories[host].nics)))
            direction = _DIRECTIONS.get(named[host, rail], "both")
            facts = {"health": speeds.get((host, rail), health), "avoidable": best > health, "direction": direction}
            described.append(self._names((host, rail)) | facts)
        return described

    def named(self, slow: Iterable[Mapping[str, Any]]) -> dict[Nic, tuple[int, ...]]:
        """Returns the slow directions of each known NIC in a result of `slow_nics`."""
        ways = {direction: its for its, direction in _DIRECTIONS.items()}
        known = (each for each in slow if each.get("id") in self._places)
        return {self._places[each["id"]]: ways.get(each.get("direction", ""), (0, 1)) for each in known}

    def describe(self, cause: Cause) -> dict[str, Any]:
        """Describes a cause other than a named NIC."""
        sides = [[self._host_names(host) for host in side] for side in cause.sides]
        nics = [self._names(nic) for nic in cause.nics]
        flags = {"open": cause.is_open, "avoidable": cause.is_avoidable}
        return {"kind": cause.kind, "health": cause.health, "nics": nics, "sides": sides, **flags}

    def _host_names(self, host: int) -> dict[str, Any]:
        return {"host": self.hosts[host], "host_name": self.inventories[host].host_name}

    def _names(self, place: Nic) -> dict[str, Any]:
        nic = self.nic(place)
        return {**self._host_names(place[0]), "nic": nic.name, "address": nic.address, "id": nic.id}
