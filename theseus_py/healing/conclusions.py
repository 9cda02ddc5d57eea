"""Holds back the name of a NIC or path while other faults nearby could have imitated it.

The proofs in causes.py and slow_paths.py assume one fault at a time. A healthy part that several faults have made look
slow usually regains its health within seconds, when plans try it again. So beside other trouble, an operator hears a
name only once its proof has stood for a while. Plans avoid the part either way.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from theseus_py.healing.blame import Nic
from theseus_py.healing.causes import DOUBT_SECONDS, SURVEY_SECONDS, Cause
from theseus_py.healing.paths import AGAIN_SECONDS, Path, Paths, Reading
from theseus_py.healing.suspicion import SPARE_PART

_Part = tuple[Nic, ...]  # a NIC, or the two ends of a path
_Pair = frozenset[Nic]
_NAMING = ("nic", "path")
#: How long a proof must stand beside other faults. While these are unexplained, it is DOUBT_SECONDS.
_CONFIRM_SECONDS = 8.0


@dataclass
class _Held:
    since: float
    hosts: set[int]  # around it
    health: float


class Conclusions:
    """Filters the causes. `found` has those to report."""

    def __init__(self, paths: Paths) -> None:
        self._paths = paths
        self._certain: set[_Part] = set()
        self._held: dict[_Part, _Held] = {}
        self.found: tuple[Cause, ...] = ()

    def inherit(self, nics: Iterable[Nic]) -> None:
        """Takes over the NICs that another monitor has reported."""
        self._certain = {(nic,) for nic in nics}

    def is_certain(self, nic: Nic) -> bool:
        """Whether a NIC is reported by name."""
        return (nic,) in self._certain

    def update(self, now: float, causes: Collection[Cause], marked: Collection[Nic], slow: Collection[Path]) -> None:
        """Sets `found` from what the proofs have concluded. `slow` are the paths that are marked."""
        proven = {each.nics: each.health for each in causes if each.kind in _NAMING}
        new = proven.keys() - self._certain
        named = {part[0] for part in proven if len(part) == 1}
        pairs = {frozenset(path) for path in slow}  # both directions of a path are one fault
        troubled = self._troubled_hosts(now, named, marked, pairs) if new else set()
        if unseen := new - self._held.keys():
            faults = Counter(nic[0] for nic in (*marked, *(end for pair in pairs for end in pair)))
            for part in unseen:
                hosts, own = self._hosts_near(part), Counter(nic[0] for nic in part)
                if any(host in troubled or faults[host] > own[host] for host in hosts):
                    self._held[part] = _Held(now, hosts, proven[part])
        for part, held in list(self._held.items()):
            if part in new and proven[part] > held.health:  # it may be recovering
                held.since = now
            limit = _CONFIRM_SECONDS if troubled.isdisjoint(held.hosts) else DOUBT_SECONDS
            if part in new and now - held.since < limit:
                held.health = proven[part]
            else:
                del self._held[part]
        self._certain = proven.keys() - self._held.keys()
        self.found = tuple(each for each in causes if each.kind not in _NAMING or each.nics in self._certain)

    def _troubled_hosts(self, now: float, named: set[Nic], marked: Collection[Nic], slow: set[_Pair]) -> set[int]:
        return {
            host
            for path, reading in self._paths.readings.items()
            if frozenset(path) not in slow and named.isdisjoint(path)
            if self._is_trouble(now, reading, is_marked=any(nic in marked for nic in path))
            for host, _ in path
        }

    def _is_trouble(self, now: float, reading: Reading, *, is_marked: bool) -> bool:
        """A single slow probe may be a starved agent's, and where probes can tell, a slow flow is only a suspicion."""
        is_probed = reading.probes > (0 if is_marked or reading.is_dead else 1)
        # Beside the job's bursts, the probes of a healthy path get only a part of what is left.
        is_probed &= is_marked or reading.is_dead or reading.is_used or reading.rate < SPARE_PART * reading.spare
        if is_probed and now - reading.probed_at < AGAIN_SECONDS + SURVEY_SECONDS:
            return True
        return self._paths.are_too_fast and (is_marked or reading.is_lasting) and now - reading.used_at < AGAIN_SECONDS

    def _hosts_near(self, part: _Part) -> set[int]:
        partners = (partner for nic in part for way in range(2) for partner in self._paths.of((nic, way)))
        panels = (other for nic in part for other in self._paths.panel(nic, ()))
        return {host for host, _ in (*part, *partners, *panels)}
