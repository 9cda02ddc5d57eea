"""What a seed of the chaos test stands for: a cluster, a job's settings, and overlapping faults. Pure."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Literal

Nic = tuple[int, int]  # host, rail
LONGEST_OUTAGE = 4.0  # of 10 s that a job must survive; the rest is for a busy machine


@dataclass(frozen=True)
class Fault:
    """A cap on `nics`, a reset of the TCP connections of `nics` (none: all those of `hosts`), or killed agents."""

    kind: Literal["cap", "reset", "kill"]
    start: float
    end: float | None  # None: it stays until the job has made progress under it
    nics: tuple[Nic, ...] = ()
    hosts: tuple[int, ...] = ()
    fraction: float = 0
    direction: str = "both"

    def __str__(self) -> str:
        if self.kind == "cap":
            return f"cap of {self.nics} to {self.fraction} ({self.direction})"
        return f"{self.kind} on hosts {self.hosts} {self.nics or ''}"


@dataclass(frozen=True)
class Plan:
    hosts: int
    nics: int
    ranks_per_host: int
    own_nics: bool
    sub_groups: bool
    settings: dict[str, str]
    cut_host: int | None  # loses all its NICs for good in the end
    faults: list[Fault] = field(repr=False)
    cut_is_one_way: bool = False  # the host receives nothing, but a trickle still leaves it


def draw_faults(draw: random.Random, hosts: int, nics: int) -> list[Fault]:
    """Four to six faults, all while the first lasts. One rail stays alive on all hosts, but for one short outage."""
    kept = draw.randrange(nics)
    others = [rail for rail in range(nics) if rail != kept]
    kinds = ["nic", "nic", "rail", "reset", "reset", "outage", "kill"]
    faults = []
    for number, kind in enumerate(["nic", *draw.sample(kinds, draw.randint(3, 5))]):
        start = draw.uniform(0, 4) if number else 0
        end = draw.choice([None, start + draw.uniform(0.5, 4)]) if number else None
        host, rail = draw.randrange(hosts), draw.choice(others or [kept])
        if kind in ("nic", "rail"):
            hit = tuple((each, rail) for each in range(hosts) if each == host or kind == "rail")
            fraction = draw.choice([0, 0, 0.1] if others else [0.3])
            faults.append(Fault("cap", start, end, hit, (), fraction, draw.choice(["both", "in", "out"])))
        elif kind == "outage":
            hit = tuple((host, each) for each in range(nics))
            faults.append(Fault("cap", start, start + draw.uniform(0.1, LONGEST_OUTAGE), hit))
        elif kind == "reset":
            faults.append(Fault("reset", start, start, draw.choice([(), ((host, kept),)]), (host,)))
        else:
            faults.append(Fault("kill", start, start, (), draw.choice([(host,), tuple(range(hosts))])))
    return faults


def draw_settings(draw: random.Random) -> dict[str, str]:
    return {"THESEUS_TUNE": draw.choice(["on", "off"]), "THESEUS_DETERMINISTIC": draw.choice("01")}


def draw_plan(seed: int) -> Plan:
    """A plan for the virtual cluster."""
    draw = random.Random(seed)
    own_nics = draw.random() < 0.4
    hosts, ranks_per_host = draw.choice([(2, 2), (3, 2)] if own_nics else [(3, 1), (3, 1), (2, 2)])
    nics = draw.choice([2, 4] if own_nics else [1, 2, 3, 4])
    settings = draw_settings(draw)
    settings["THESEUS_RAIL_THREADS"] = draw.choice("02")
    settings["NCCL_SOCKET_IFNAME"] = draw.choice(["=mgmt0", "eth"])
    cut_host = draw.randrange(hosts) if draw.random() < 0.3 else None
    if cut_host is not None:
        settings["THESEUS_HEARTBEAT_TIMEOUT"] = "10"  # the default, but unless it is set, PyTorch's groups wait
    sub_groups = draw.random() < 0.5
    faults = draw_faults(draw, hosts, nics)
    return Plan(hosts, nics, ranks_per_host, own_nics, sub_groups, settings, cut_host, faults, draw.random() < 0.5)


def seeds(text: str) -> range:
    """Reads FIRST-LAST, or one seed."""
    return range(int(text.partition("-")[0]), int(text.rpartition("-")[2]) + 1)
