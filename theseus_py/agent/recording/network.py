"""Turns the healing monitor's conclusions into events. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from theseus_common.units import format_duration
from theseus_py.diagnosis.evidence import Cause, SlowNic
from theseus_py.diagnosis.network import cause_text, rate_text, speed_text
from theseus_py.record import Event

__all__ = ["Findings", "NetworkEvents", "with_names"]

_GONE_SECONDS = 0.5  # the monitor's findings and its log differ for a moment
_FOUND_AGAIN_SECONDS = 30.0  # a new log begins without slow NICs, and the monitor has to find them again
# A speed is told again when it has differed by a factor for some seconds. The first figure is rough, and the report's
# estimate needs a good one, so small changes count too. Their wait doubles each time, which keeps the lines few.
_LARGE_CHANGE, _SMALL_CHANGE = 1.5, 1.05
_CHANGE_SECONDS = 5.0
_MOST_DOUBLINGS = 10
_MOST_SUSPECTS = 64
_PROBING_SECONDS = 0.7  # probes name the NIC by then as a rule; otherwise the suspects are told
_CAUSE_AGAIN_SECONDS = 3600.0  # congestion comes and goes


@dataclass(frozen=True)
class Findings:
    """What the healing monitor knows. `slow` and `causes` are as in monitors/messages.py."""

    is_watching: bool = False
    slow: Sequence[Mapping[str, Any]] = ()
    causes: Sequence[Mapping[str, Any]] = ()
    rate: float = 0.0  # bytes per second of a healthy NIC; 0: not known
    published: Mapping[int, float] = field(default_factory=dict)  # the health of the slow NICs in the log, by id
    healing: int = 0  # the number of the map in the log
    log_id: int = 0
    ids: Mapping[tuple[str, str], int] = field(default_factory=dict)  # of the published NICs, by host and name
    is_unjudged: bool = False  # traffic avoids the slow NICs in a way whose gain nothing measures
    relieved: Collection[int] = ()  # the same for single NICs, by their counters
    gained: Collection[int] = ()  # the NICs around which the net plugin or failover has a measured gain

    def outcome_of(self, nic: int, heals: Collection[int]) -> str:
        """Returns "healed", "avoided" or nothing. `heals` has the maps whose plans have won."""
        if self.healing in heals or nic in self.gained:
            return "healed"
        return "avoided" if self.is_unjudged or nic in self.relieved else ""


@dataclass
class _Told:
    health: float
    since: float
    times: int = 0  # that its speed has been told
    differs_since: float = math.inf
    differs_much_since: float = math.inf
    speed: float = 0.0  # when healthy
    is_healed: bool = False
    is_avoided: bool = False
    is_avoidable: bool = False
    id: int = 0
    log_id: int = 0
    gone_at: float = math.inf

    def is_outdated(self, now: float, health: float) -> bool:
        """Takes in the latest health, and returns whether to tell it."""
        least, most = sorted((self.health, health))
        self.differs_since = min(self.differs_since, now) if most > _SMALL_CHANGE * least else math.inf
        self.differs_much_since = min(self.differs_much_since, now) if most > _LARGE_CHANGE * least else math.inf
        patience = _CHANGE_SECONDS * (1 << min(self.times - 1, _MOST_DOUBLINGS))
        return now >= min(self.differs_since + patience, self.differs_much_since + _CHANGE_SECONDS)


class NetworkEvents:
    """Every agent follows the events that were told, so that it can take over. Times are Unix seconds."""

    def __init__(self) -> None:
        self._told: dict[tuple[str, str], _Told] = {}  # by the names of host and NIC
        # Of each named NIC and its log, since the name may be gone again before its event is heard.
        self._ids: dict[tuple[str, str], tuple[int, int]] = {}
        self._causes: dict[object, float] = {}  # when each was last seen
        self._paths = ""  # `what` of the last event about slow paths, or "slow" once a NIC is named
        self._paths_log = 0
        self._healing_since = math.inf

    @property
    def is_waiting(self) -> bool:
        """Whether it has yet to see the end of a fault."""
        return bool(self._told) or self._paths == "healed" or self._healing_since < math.inf

    def has_unhealed_nic(self, hosts: Collection[str]) -> bool:
        return any(host in hosts and not (its.is_healed or its.is_avoided) for (host, _), its in self._told.items())

    def is_slow(self, host: str, nic: str) -> bool:
        return (host, nic) in self._told

    def is_healed(self, host: str, nic: str) -> bool:
        return (host, nic) in self._told and self._told[host, nic].is_healed

    def is_avoided(self, host: str, nic: str) -> bool:
        return (host, nic) in self._told and self._told[host, nic].is_avoided

    def hear(self, event: Event) -> None:
        """Notes an event, whoever has told it."""
        key = event.host, event.nic
        if event.what == "network" and key in self._told:
            self._told[key].is_avoided = True
            return
        is_of_paths = self._paths != "healed" if event.what == "network" else not event.nic
        if event.what == "slow" or (is_of_paths and event.what in ("network", "healed", "restored")):
            self._paths = event.what
        if event.what == "slow":
            told = self._told.setdefault(key, _Told(0.0, event.time))
            told.id, told.log_id = self._ids.get(key, (0, 0))
            told.health, told.times = event.health or 0.0, told.times + 1
            told.differs_since = told.differs_much_since = math.inf
        elif event.what == "healed" and key in self._told:
            self._told[key].is_healed, self._told[key].health = True, event.health or 0.0
        elif event.what == "restored":
            self._told.pop(key, None)
            # The same suspects would now be those of a new fault.
            self._causes = {each: at for each, at in self._causes.items() if event.nic and at >= event.time}

    def events(
        self,
        now: float,
        found: Findings,
        names: Mapping[str, str],
        speeds: Mapping[str, Mapping[str, float]],
        heals: Collection[int],
    ) -> list[Event]:
        """Returns what has not been told.

        `names` has the hosts' names, `speeds` their NICs' by those names, and `heals` the maps whose plans have won.
        """
        if not found.is_watching:
            return []
        events, present = [], set()
        for described in found.slow:
            nic = msgspec.convert(described, SlowNic)
            if nic.host not in names:
                continue
            key = names[nic.host], nic.nic
            present.add(key)
            speed = speeds.get(key[0], {}).get(nic.nic) or found.rate or described.get("usual", 0.0)
            is_avoided = nic.avoidable and described["id"] in found.published
            outcome = found.outcome_of(described["id"], heals) if is_avoided else ""
            events += self._of_slow_nic(now, key, nic, speed, outcome)
            self._ids[key] = described["id"], found.log_id
            if told := self._told.get(key):
                (told.id, told.log_id), told.gone_at = self._ids[key], math.inf
                told.speed, told.is_avoidable = speed, nic.avoidable
        self._recognise(found, names)
        events += self._of_unnamed(now, found, present, speeds, heals)
        for key, told in self._told.items():
            if key in present or told.id in found.published or key[0] not in speeds:
                told.gone_at = math.inf
                continue
            told.gone_at = min(told.gone_at, now)
            if now >= told.gone_at + (_GONE_SECONDS if told.log_id == found.log_id else _FOUND_AGAIN_SECONDS):
                speed = speeds[key[0]].get(key[1]) or found.rate or told.speed
                again = f" at {rate_text(speed)}" if speed else ""
                lasted = format_duration(round(told.gone_at - told.since))
                text = f"NIC {key[1]} of host {key[0]} is healthy again{again}, after {lasted}"
                events.append(Event(told.gone_at, "restored", text, *key, 1.0, speed or None))
        # The NIC of a host that has left explains nothing.
        is_named = bool(found.slow) or any(host in speeds for host, _ in self._told)
        events += self._of_causes(now, found, names, is_named)
        return events if is_named else events + self._of_paths(now, found, heals)

    def _recognise(self, found: Findings, names: Mapping[str, str]) -> None:
        """An agent that has restarted knows a slow NIC only by its name in the record."""
        for (host, nic), its_id in found.ids.items():
            if told := self._told.get((names.get(host, ""), nic)):
                told.id, told.log_id = its_id, found.log_id

    def _of_slow_nic(self, now: float, key: tuple[str, str], nic: SlowNic, speed: float, outcome: str) -> list[Event]:
        told = self._told.get(key)
        state = "is dead" if nic.health == 0 else speed_text(nic.health, nic.direction)
        if speed and nic.health:
            state += f" ({rate_text(nic.health * speed)} of {rate_text(speed)})"
        subject, facts = f"NIC {key[1]} of host {key[0]}", (*key, nic.health, nic.health * speed if speed else None)
        if told is None or told.is_outdated(now, nic.health):
            alone = "" if nic.avoidable else "; the host has no faster NIC to take its load"
            return [Event(now, "slow", f"{subject} {state}{alone}", *facts)]
        return _of_outcome(now, told, outcome, facts, f", which {state}")

    def _of_unnamed(
        self,
        now: float,
        found: Findings,
        named: Collection[tuple[str, str]],
        hosts: Collection[str],
        heals: Collection[int],
    ) -> list[Event]:
        """Plans go on avoiding a NIC while the monitor seeks a new proof of its fault, which can take minutes."""
        events = []
        for (host, nic), told in self._told.items():
            is_avoided = host in hosts and told.id in found.published and told.is_avoidable
            if is_avoided and (host, nic) not in named:
                events += _of_outcome(now, told, found.outcome_of(told.id, heals), (host, nic, told.health, None))
        return events

    def _of_paths(self, now: float, found: Findings, heals: Collection[int]) -> list[Event]:
        """Plans and detours also avoid suspects, of which none is known to be at fault."""
        if found.published:
            self._paths_log = found.log_id
            has_gained = any(found.outcome_of(nic, heals) == "healed" for nic in found.published)
            if self._paths == "network" and has_gained and not any(c.get("open") for c in found.causes):
                return [Event(now, "healed", "healed: the job's traffic now avoids the slow paths")]
        elif self._paths == "healed" and not found.causes and self._paths_log == found.log_id:
            return [Event(now, "restored", "the slow paths are healthy again")]
        return []

    def _of_causes(self, now: float, found: Findings, names: Mapping[str, str], is_named: bool) -> list[Event]:
        events = []
        self._causes = {key: at for key, at in self._causes.items() if now < at + _CAUSE_AGAIN_SECONDS}
        self._healing_since = min(self._healing_since, now) if found.healing else math.inf
        is_overdue = not is_named and now >= self._healing_since + _PROBING_SECONDS
        for cause in msgspec.convert(with_names(found.causes, names), list[Cause]):
            if (cause.open and not is_overdue) or cause.kind == "rank":  # a slow rank shows in the samples
                continue
            # A long list of suspects changes all the time, and means the same.
            key = cause.kind, () if cause.kind == "unsure" and len(cause.nics) > 2 else cause.nics
            if key not in self._causes:
                host = cause.nics[0].host_name if cause.kind == "host" else ""
                text = cause_text(cause) + ("; probes go on" if cause.open else "")
                suspects = tuple((each.host_name, each.nic) for each in cause.nics[:_MOST_SUSPECTS])
                events.append(Event(now, "network", text, host, health=cause.health, suspects=suspects))
            self._causes[key] = now
        return events


def _of_outcome(
    now: float, told: _Told, outcome: str, facts: tuple[str, str, float, float | None], clause: str = ""
) -> list[Event]:
    """Tells once that traffic avoids a NIC. `facts`: its host, name, health and speed."""
    subject = f"NIC {facts[1]} of host {facts[0]}"
    if outcome == "avoided" and not (told.is_avoided or told.is_healed):
        text = f"the job's traffic is steered away from {subject}; the gain is not measured"
        return [Event(now, "network", text, *facts)]
    if outcome == "healed" and not told.is_healed:
        return [Event(now, "healed", f"healed: the job's traffic now avoids {subject}{clause}", *facts)]
    return []


def with_names(described: Any, names: Mapping[str, str]) -> Any:
    """Returns a copy of slow NICs or causes in which each host has the name that is unique in the job."""
    if isinstance(described, list | tuple):
        return [with_names(each, names) for each in described]
    if not isinstance(described, Mapping):
        return described
    named = {"host_name": names[described["host"]]} if described.get("host") in names else {}
    return {key: with_names(value, names) for key, value in described.items()} | named
