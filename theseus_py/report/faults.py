"""When each NIC was slow, from the events of a record. Pure."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from theseus_py.record import Event
from theseus_py.report.reader import Record

__all__ = ["FINDING_SECONDS", "Fault", "Period", "Span", "faults_of"]

# The longest that the monitor is taken to need: from a fault to a plan, and from there to the proof that names the NIC.
FINDING_SECONDS = 30.0


@dataclass
class Fault:
    """One time that a NIC was slow. An empty `nic` stands for all of its host's.

    named: when the agents named the NIC; `begin` is its first sign
    health: the latest; None: never measured
    healed: when plans first avoided it with a measured gain
    avoided: traffic was steered away from it without such a measurement
    restored: False if it was still slow at `end`, which is then the end of the run
    shared: other traffic used the NIC throughout, and may be the cause
    """

    host: str
    nic: str
    begin: float
    named: float
    end: float = 0.0
    health: float | None = None
    healed: float | None = None
    restored: bool = False
    avoided: bool = False
    shared: bool = False


@dataclass(frozen=True)
class Span:
    """A time in which one NIC was the job's slowest, at one health."""

    begin: float
    end: float
    fault: Fault
    health: float | None


@dataclass
class Period:
    """A time in which some NIC was always slow. `restored`: the run went on after it."""

    begin: float
    end: float = 0.0
    spans: list[Span] = field(default_factory=list)
    healed: bool = False
    restored: bool = False
    avoided: bool = False


def faults_of(record: Record) -> tuple[list[Fault], list[Period]]:
    """Returns the faults and the periods that they cover, both in the order of their beginning."""
    sweep = _Sweep(sorted(record.switches))
    # The sort is stable: at one time, a run begins first, and events come last.
    changes: list[tuple[float, Callable[[], None]]] = [
        *((time, partial(sweep.end_run, time)) for time in record.reruns),
        *((time, partial(sweep.note_absence, time, host, away=away)) for time, host, away in record.absences),
        *((event.time, partial(sweep.take, event)) for event in record.events),
    ]
    for _, apply in sorted(changes, key=lambda each: each[0]):
        apply()
    sweep.end_run(record.end)
    return sweep.faults, sweep.periods


class _Sweep:
    def __init__(self, switches: list[float]) -> None:
        self._switches = switches
        self.faults: list[Fault] = []
        self.periods: list[Period] = []
        self._open: dict[tuple[str, str], Fault] = {}
        self._away: set[str] = set()
        self._suspected: dict[tuple[str, str], list[float]] = defaultdict(list)
        self._run_begin = 0.0
        self._now = 0.0

    def take(self, event: Event) -> None:
        for nic in event.suspects:
            self._suspected[nic].append(event.time)
        if event.what == "slow" and event.host:
            self._advance(event.time if self._open else self._first_sign(event))
            if not self._open:
                self.periods.append(Period(self._now))
            if (event.host, event.nic) not in self._open:
                self.faults.append(Fault(event.host, event.nic, self._now, event.time))
                self._open[event.host, event.nic] = self.faults[-1]
            if event.health is not None:
                self._open[event.host, event.nic].health = event.health
        elif event.what == "healed":
            self._advance(event.time)
            for fault in self._meant_by(event):
                fault.health = event.health if event.nic and event.health is not None else fault.health
                fault.healed = event.time if fault.healed is None else fault.healed
                self.periods[-1].healed = True
        elif event.what == "network" and event.nic:
            for fault in self._meant_by(event):
                fault.avoided = self.periods[-1].avoided = True
        elif event.what == "restored":
            self._close(self._meant_by(event), event.time, restored=True)
            if not event.host:
                self._suspected.clear()

    def note_absence(self, time: float, host: str, *, away: bool) -> None:
        """A NIC stays slow while its host is not in the job, but slows nothing."""
        self._advance(time)
        self._away = self._away | {host} if away else self._away - {host}

    def end_run(self, time: float) -> None:
        self._close(list(self._open.values()), time, restored=False)
        self._run_begin = time

    def _first_sign(self, named: Event) -> float:
        """When the agents first suspected the NIC that this event names, or the job began to avoid it."""
        earliest = max(named.time - FINDING_SECONDS, self._run_begin, self.periods[-1].end if self.periods else 0.0)
        signs = self._switches, self._suspected[named.host, named.nic]
        places = ((times, bisect_right(times, earliest)) for times in signs)
        return min([named.time, *(times[place] for times, place in places if place < len(times))])

    def _meant_by(self, event: Event) -> list[Fault]:
        if event.nic:
            return [fault] if (fault := self._open.get((event.host, event.nic))) else []
        # An event that names no host is about paths: their plans avoid slow NICs too, but their recovery is no NIC's.
        hosts = (event.host,) if event.host or event.what == "restored" else None
        return [fault for fault in self._open.values() if hosts is None or fault.host in hosts]

    def _close(self, faults: list[Fault], time: float, *, restored: bool) -> None:
        self._advance(time)
        for fault in faults:
            fault.end, fault.restored = time, restored
            del self._open[fault.host, fault.nic]
        if faults and not self._open:
            self.periods[-1].end, self.periods[-1].restored = time, restored

    def _advance(self, time: float) -> None:
        in_use = [fault for fault in self._open.values() if fault.host not in self._away]
        if in_use and time > self._now:
            worst = min(in_use, key=lambda fault: 2.0 if fault.health is None else fault.health)
            self.periods[-1].spans.append(Span(self._now, time, worst, worst.health))
        self._now = time
