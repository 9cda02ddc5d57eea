"""Draws the record of a job that never ran, as input of any size for `theseus report`."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from theseus_py.record import VERSION, AnyLine, End, Event, Header, Host, Hosts, Nic, Sample, Schedule, Schedules

BEGIN = 1_790_000_000.0
_SPEED = 50e9
_STEP_SECONDS = 1.8
_STEP_BYTES = 160e9


def write(file: Path, lines: Iterable[AnyLine]) -> Path:
    """Writes a record, and returns its file."""
    with file.open("wb") as stream:
        stream.writelines(msgspec.json.encode(line) + b"\n" for line in lines)
    return file


def drawn(hosts: int, nics: int, seconds: float, faults: int, period: float) -> Iterator[AnyLine]:
    """Yields the lines: a sample each `period`, and three events for each fault. The last two faults remain."""
    draw = random.Random(1)
    names = [f"gpu-node-{host:03}" for host in range(hosts)]
    rails = tuple(Nic(f"mlx5_{nic}", _SPEED) for nic in range(nics))
    yield Header(BEGIN, VERSION, "pretrain-70b", names[0])
    yield Hosts(BEGIN, tuple(Host(name, nics, rails) for name in names))
    yield Schedules(BEGIN, tuple(_schedules(hosts, nics)))
    events = sorted(_events(draw, names, rails, seconds, faults), key=lambda event: -event.time)
    for number in range(1, int(seconds / period) + 1):
        now, step = BEGIN + number * period, _STEP_SECONDS * draw.gauss(1, 0.01)
        while events and events[-1].time <= now:
            step *= 1.5 if events[-1].what == "slow" else 1
            yield events.pop()
        ranks = {min(int(draw.paretovariate(0.5)) * 11, hosts * nics) - 1 for _ in range(3)}
        late = tuple((rank, names[rank // nics], period * draw.random() / 20) for rank in ranks)
        yield Sample(now, period, period / step, period / 4, period / step * _STEP_BYTES, late)
    yield End(BEGIN + seconds)


def _events(draw: random.Random, names: list[str], rails: tuple[Nic, ...], seconds: float, n: int) -> Iterator[Event]:
    # A few NICs flap, as in real clusters.
    weak = [(draw.choice(names), draw.choice(rails).name) for _ in range(60)]
    for number in range(n):
        remains = number >= n - 2
        host, nic = weak[number % 2] if remains else draw.choice(weak[2:])
        health, room = draw.choice((0.1, 0.25, 0.5)), seconds / (n + 1)
        begin = BEGIN + room * (number + 0.5 + draw.random() / 4)
        yield Event(begin, "slow", f"{nic} of {host} is at {health:.0%} of its speed", host, nic, health)
        yield Event(begin + 0.3, "healed", f"the job now avoids {nic} of {host}", host, nic)
        if not remains:
            yield Event(begin + 0.5 + room * draw.random() / 2, "restored", f"{nic} of {host} is healthy", host, nic)


def _schedules(hosts: int, nics: int) -> Iterator[Schedule]:
    for collective in ("AllReduce", "AllGather", "ReduceScatter"):
        yield Schedule("world", hosts * nics, collective, 1 << 20, 1 << 30, "multilevel", "theseus")
        yield Schedule("tensor", nics, collective, 1 << 16, 1 << 26, "nccl", "nccl")
