"""Random life cycles of one or two jobs: groups that come and go, restarts during a join, and changed settings. Pure.

Processes are numbered across both jobs. The first job ends with a world of its own, after the second has left.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

CALLS = ("all_reduce", "broadcast", "all_gather", "all_to_all", "ring", "barrier")


@dataclass(frozen=True)
class Event:
    what: str  # a method of compare_life_cycles.Rank
    processes: tuple[int, ...]  # by rank, if it is about a group
    arguments: tuple = ()
    # Of a join: the ranks in the order in which they start. The first process of a rank that comes twice is killed.
    arrivals: tuple[int, ...] = ()


@dataclass(frozen=True)
class LifeCycle:
    jobs: tuple[tuple[int, ...], ...]
    hosts: tuple[int, ...]  # by process
    are_named: bool
    events: tuple[Event, ...]


def draw(seed, *, own_hosts=False):
    """With `own_hosts`, there are two jobs of several hosts each."""
    chance = random.Random(seed)
    sizes = (3, chance.choice((2, 3))) if own_hosts else (chance.choice((1, 2, 2, 3)), chance.choice((0, 1, 1, 2)))
    everyone = tuple(range(sum(sizes)))
    jobs = tuple(job for job in (everyone[: sizes[0]], everyone[sizes[0] :]) if job)
    # Ranks may differ in all of these without a real disagreement.
    settings = {
        "THESEUS_DETERMINISTIC": ("0", chance.choice(("1", "tree"))),
        "THESEUS_ALGO": ("Ring", "ring,tree", "^tree"),
        "NCCL_ALGO": ("Ring", "Tree", "allreduce:tree", "^NVLS", "PAT", "mistyped"),
        "THESEUS_SCHEDULING": ("hpds", "per-connection"),
        "THESEUS_SLOT_BYTES": ("16 KiB", "64K"),
        "THESEUS_INIT_TIMEOUT": ("10m", "never"),
        "THESEUS_TUNE": ("on", "off"),
    }
    events, groups = [], {}

    def call(name):
        arguments = name, chance.choice(CALLS), chance.choice((1, 13, 4099, 70_001)), chance.randrange(1 << 20)
        events.append(Event("call", groups[name], arguments))

    def join(name, members):
        groups[name] = tuple(members)
        events.append(Event("join", groups[name], (name,), _draw_arrivals(chance, len(members))))
        call(name)

    for number, job in enumerate(jobs):
        if chance.random() < 0.85 or own_hosts:
            join(f"world{number}", job)
    for _ in range(chance.randint(5, 12)):
        what, job = (
            chance.choice(("join", "join", "world", "set", "set", "call", "call", "end")),
            chance.randrange(len(jobs)),
        )
        if what == "set":
            name = chance.choice(sorted(settings))
            events.append(Event("set", jobs[job], (name, chance.choice(settings[name]))))
        elif what == "world":
            if f"world{job}" in groups:
                events.append(Event("end", jobs[job], (f"world{job}",)))
            join(f"world{job}", jobs[job])
        elif what == "join" or not groups:
            join(f"group{len(events)}", chance.sample(everyone, chance.randint(min(2, len(everyone)), len(everyone))))
        elif what == "call":
            call(chance.choice(sorted(groups)))
        else:
            name = chance.choice(sorted(groups))
            events.append(Event("end", groups.pop(name), (name,)))
    if "world0" not in groups:
        join("world0", jobs[0])
    if len(jobs) > 1:
        join("weights", chance.sample([chance.choice(jobs[0]), *jobs[1]], 1 + len(jobs[1])))
        events.append(Event("leave", jobs[1], (chance.choice(("destroy", "exit", "kill")),)))
    call("world0")
    hosts = everyone if own_hosts else tuple(chance.randrange(2) for _ in everyone)
    return LifeCycle(jobs, hosts, seed % 2 == 1, tuple(events))


def _draw_arrivals(chance, size):
    if size < 2 or chance.random() > 0.2:
        return ()
    order = chance.sample(range(size), size)
    first = chance.randrange(size - 1)  # the last rank would complete the group
    order.insert(chance.randint(first + 1, size - 1), order[first])
    return tuple(order)
