"""When each finding held, from the events of a record. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from theseus_py.finding import Finding, Key
from theseus_py.record import Event
from theseus_py.report.faults import FINDING_SECONDS, Fault
from theseus_py.report.reader import Record

__all__ = ["Episode", "episodes_of", "without_suspicions"]


@dataclass
class Episode:
    """One time that a finding held, in its last words. `cleared`: False if it lasted to the end of the record."""

    finding: Finding
    begin: float
    end: float
    cleared: bool = False


def episodes_of(record: Record) -> list[Episode]:
    """Returns them in the order of their beginning."""
    episodes: list[Episode] = []
    lasting: dict[Key, Episode] = {}
    for event in record.events:
        if (finding := event.finding) is None:
            continue
        if event.what == "cleared" and (over := lasting.pop(finding.key, None)):
            over.end, over.cleared = max(event.time, over.begin), True
        elif event.what == "found":
            if finding.key not in lasting:
                episodes.append(lasting.setdefault(finding.key, Episode(finding, event.time, record.end)))
            lasting[finding.key].finding = finding
    return episodes


def without_suspicions(events: Sequence[Event], faults: Sequence[Fault], episodes: Sequence[Episode]) -> list[Event]:
    """Leaves out the slow paths that a conclusion about one of their NICs has explained."""
    spans: dict[tuple[str, str], list[Fault | Episode]] = defaultdict(list)
    for fault in faults:
        spans[fault.host, fault.nic].append(fault)
    for episode in episodes:
        spans[episode.finding.host, episode.finding.nic].append(episode)

    def is_explained(event: Event) -> bool:
        return any(s.begin - FINDING_SECONDS <= event.time <= s.end for nic in event.suspects for s in spans[nic])

    return [each for each in events if not is_explained(each)]
