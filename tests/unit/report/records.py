"""Small records whose right report can be worked out by hand."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from benchmarks.healing.drawn_record import BEGIN, write
from theseus_py.record import VERSION, AnyLine, End, Event, Header, Host, Hosts, Nic, Sample, Schedule, Schedules
from theseus_py.report.reader import read
from theseus_py.report.summary import Summary


def opening(speed: float = 1e6, job: str = "train", host: str = "b", nic: str = "eth1") -> list[AnyLine]:
    nics = (Nic("eth0", speed), Nic(nic, speed))
    return [Header(BEGIN, VERSION, job, "a"), Hosts(BEGIN, (Host("a", 1, nics), Host(host, 1, nics)))]


def samples(begin: int, end: int, steps: float | None = 1.0) -> list[AnyLine]:
    """One a second. A step sends 0.5 MB, which takes each of two healthy NICs a quarter of a second."""
    done = 1.0 if steps is None else steps
    return [Sample(BEGIN + second + 1, 1.0, steps, 0.25 * done, 5e5 * done) for second in range(begin, end)]


def slow(at: float, health: float | None, host: str = "b", nic: str = "eth1") -> list[AnyLine]:
    """Found and healed."""
    return [Event(BEGIN + at, "slow", f"{nic} of {host}", host, nic, health), Event(BEGIN + at, "healed", "healed")]


def restored(at: float, host: str = "b", nic: str = "eth1") -> list[AnyLine]:
    return [Event(BEGIN + at, "restored", "restored", host, nic)]


def whole(job: str = "train", host: str = "b", nic: str = "eth1") -> list[AnyLine]:
    """Every kind of line."""
    return [
        *opening(1e6, job, host, nic),
        Schedules(BEGIN, (Schedule(job, 2, "AllReduce", 1024, 2048, nic, "theseus"),)),
        *samples(0, 10),
        *slow(10, 0.2, host, nic),
        *samples(10, 29),
        Sample(BEGIN + 30, 1.0, 1.0, 0.25, 5e5, ((1, host, 0.5),)),
        Event(BEGIN + 30, "warning", job, host),
        End(BEGIN + 30),
    ]


def summary_of(folder: Path, lines: Iterable[AnyLine]) -> Summary:
    return Summary(read(write(folder / "job.jsonl", lines)))
