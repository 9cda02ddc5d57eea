"""Holds back the name of a NIC or path while something nearby is slow for a reason that is not yet known.

The proofs in causes.py and slow_paths.py assume one fault at a time, and several together can imitate another. So an
operator hears a name only once the conclusions explain all that is slow around it. Until then the part is listed with
its partners as unsure. Plans avoid it either way.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from theseus_py.healing.blame import Nic
from theseus_py.healing.causes import SURVEY_SECONDS, Cause
from theseus_py.healing.paths import AGAIN_SECONDS, Path, Paths, Reading

_Part = tuple[Nic, ...]  # a NIC, or the two ends of a path


class Conclusions:
    """found: the causes to report"""

    def __init__(self, paths: Paths) -> None:
        self._paths = paths
        self._certain: set[_Part] = set()
        self._held_since: dict[_Part, float] = {}
        self.found: tuple[Cause, ...] = ()

    def inherit(self, nics: Iterable[Nic]) -> None:
        """Takes over the NICs that another monitor has reported."""
        self._certain = {(nic,) for nic in nics}

    def is_certain(self, nic: Nic) -> bool:
        """Whether a NIC is reported by name."""
        return (nic,) in self._certain

    def update(self, now: float, causes: Collection[Cause], marked: Collection[Nic], slow: Collection[Path]) -> None:
        """Sets `found` from what the proofs have concluded. `slow` are the paths that are marked."""
        proven = {each.nics for each in causes if each.kind in ("nic", "path")}
        self._certain &= proven
        if new := proven - self._certain:
            named = {part[0] for part in proven if len(part) == 1}
            troubled = self._troubled_hosts(now, named, marked, slow)
            self._certain |= {part for part in new if troubled.isdisjoint(self._hosts_near(part))}
        self._held_since = {part: self._held_since.get(part, now) for part in proven - self._certain}
        self.found = tuple(
            self._weakened(now, each) if each.kind != "unsure" and each.nics in self._held_since else each
            for each in causes
        )

    def _troubled_hosts(self, now: float, named: set[Nic], marked: Collection[Nic], slow: Collection[Path]) -> set[int]:
        hosts = {nic[0] for nic in marked if nic not in named}
        for path, reading in self._paths.readings.items():
            if path not in slow and named.isdisjoint(path) and self._is_trouble(now, reading):
                hosts.update(host for host, _ in path)
        return hosts

    def _is_trouble(self, now: float, reading: Reading) -> bool:
        """A single slow probe may be a starved agent's, and where probes can tell, a slow flow is only a suspicion."""
        if now - reading.at > AGAIN_SECONDS:
            return False
        return reading.probes > 1 or (self._paths.are_too_fast and (reading.is_lasting or reading.is_dead))

    def _hosts_near(self, part: _Part) -> set[int]:
        return {host for nic in part for host, _ in (nic, *self._partners(nic), *self._paths.panel(nic, ()))}

    def _partners(self, nic: Nic) -> set[Nic]:
        return {partner for way in range(2) for partner in self._paths.of((nic, way))}

    def _weakened(self, now: float, cause: Cause) -> Cause:
        nics = {*cause.nics, *(self._partners(cause.nics[0]) if cause.kind == "nic" else ())}
        is_open = now - self._held_since[cause.nics] < SURVEY_SECONDS
        return Cause("unsure", tuple(sorted(nics)), cause.health, is_open=is_open)
