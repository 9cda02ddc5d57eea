"""Judges each NIC by its best rate, beside the NICs of the same name on the other hosts."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import median_high

from theseus_py.check.cluster.hosts import WRONG_BITS, End, Transfer
from theseus_py.check.cluster.judges.peers import culprits, listed
from theseus_py.diagnosis.network import rate_text
from theseus_py.finding import Finding

__all__ = ["NicRates"]

_SLOW = 0.7  # of the peers' rate, as in the net plugin's judgement of a path
# For a path or a rail, which no other partner can clear.
_FAR_SLOWER = 0.5
# Only these faults explain a path that carries nothing. Any fault explains a slow one.
_LOSING_PACKETS = ("wrong_mtu", "path_mtu", "miscabled")
_WAYS = ("sends", "receives")
_Way = tuple[End, str]


class NicRates:
    """What the transfers so far say. `faults` are already named, and may explain what their NICs' paths show."""

    def __init__(self, transfers: Sequence[Transfer], faults: Collection[Finding] = ()) -> None:
        self._transfers = transfers
        self._faulty = {End(each.host, each.nic) for each in faults}
        self._lossy = {End(each.host, each.nic) for each in faults if each.kind in _LOSING_PACKETS}
        self.best: dict[_Way, float] = {}
        for transfer in transfers:
            for way in self._ways_of(transfer):
                self.best[way] = max(self.best.get(way, 0.0), transfer.rate)
        by_name = defaultdict(list)
        for (end, _), rate in self.best.items():
            by_name[end.nic].append(rate)
        self._overall = median_high(self.best.values()) if self.best else 0.0
        # Where most of a rail is dead, the rest tells its rate. A name that only one host has is no rail.
        self._rails = {
            name: median_high([each for each in rates if each] or [0.0])
            for name, rates in by_name.items()
            if len(rates) > len(_WAYS)
        }

    @staticmethod
    def _ways_of(transfer: Transfer) -> tuple[_Way, _Way]:
        return (transfer.source, "sends"), (transfer.target, "receives")

    def usual(self, end: End) -> float:
        """Returns the median of its peers."""
        return self._rails.get(end.nic, self._overall)

    def _expected(self, transfer: Transfer) -> float:
        return min(self.usual(transfer.source), self.usual(transfer.target))

    def _culprits(self) -> set[_Way]:
        passes = (each.rate > 0 and each.rate >= _SLOW * self._expected(each) for each in self._transfers)
        return culprits([(*self._ways_of(each), ok) for each, ok in zip(self._transfers, passes, strict=True)])

    def suspects(self) -> set[End]:
        """Returns the NICs to measure again. One that has twice carried nothing would only run into a timeout."""
        tries = Counter(way for each in self._transfers for way in self._ways_of(each))
        low = {way for way, rate in self.best.items() if rate < _SLOW * self.usual(way[0])}
        return {end for end, _ in low - {way for way in self._culprits() if not self.best[way] and tries[way] > 1}}

    def _unexplained(self) -> list[Transfer]:
        """The best transfer of each path that no named NIC explains."""
        named = {end for end, _ in self._culprits()}
        slow, dead = named | self._faulty, named | self._lossy
        best = {each[:2]: each for each in sorted(self._transfers, key=lambda each: each.rate)}
        return [each for path, each in best.items() if (slow if each.rate else dead).isdisjoint(path)]

    def _is_slow(self, transfer: Transfer) -> bool:
        return 0 < transfer.rate < _FAR_SLOWER * self._expected(transfer)

    def bad_paths(self) -> set[frozenset[End]]:
        """Returns the pairs of NICs that have only failed or been slow, for no known reason."""
        return {frozenset(each[:2]) for each in self._unexplained() if not each.rate or self._is_slow(each)}

    def findings(self, speeds: Mapping[str, float]) -> Iterator[Finding]:
        """`speeds` has the usual speed of each rail's links, or 0."""
        yield from self._of_wrong_bits()
        culpable, rest = self._culprits(), self._unexplained()
        for end in sorted({end for end, _ in culpable}):
            yield self._of_nic(end, [way for way in _WAYS if (end, way) in culpable])
        if failed := {frozenset(each[:2]): each for each in rest if not each.rate}:
            examples = listed([f"{each.source} and {each.target} ({each.failure})" for each in failed.values()])
            yield Finding("paths_fail", "fault", f"no data passes between these NICs: {examples}")
        if slow := list(filter(self._is_slow, rest)):
            examples = listed([f"{each.source} to {each.target} at {rate_text(each.rate)}" for each in slow])
            yield Finding("paths_slow", "note", f"these paths were slow, and no single NIC explains it: {examples}")
        yield from self._of_rails(speeds)

    def _of_wrong_bits(self) -> Iterator[Finding]:
        """No other result excuses them."""
        paths = {frozenset((each.source, each.target)) for each in self._transfers if each.failure.endswith(WRONG_BITS)}
        named = {end for end, count in Counter(end for path in paths for end in path).items() if count > 1}
        for end in sorted(named):
            yield Finding("wrong_bits", "fault", f"{end} has corrupted data with several partners", *end)
        if rest := sorted(" and ".join(map(str, sorted(path))) for path in paths if named.isdisjoint(path)):
            yield Finding("wrong_bits", "fault", f"data was corrupted between these NICs: {listed(rest)}")

    def _of_nic(self, end: End, ways: Sequence[str]) -> Finding:
        rate = max(self.best[end, way] for way in ways)
        if rate == 0:
            why = next(each.failure for each in self._transfers if end in each[:2] and not each.rate)
            return Finding("nic_fails", "fault", f"{end} exchanges no data with any partner ({why})", *end)
        text = f"{end} {' and '.join(ways)} {rate_text(rate)}, against {rate_text(self.usual(end))} on most hosts"
        return Finding("nic_slow", "fault", text, *end)

    def _of_rails(self, speeds: Mapping[str, float]) -> Iterator[Finding]:
        """With two hosts, this is all that a slow NIC shows. Rails of unknown speed may be meant to differ."""
        below = []
        for name, rate in self._rails.items():
            speed = speeds.get(name, 0.0)
            alike = median_high(each for other, each in self._rails.items() if speeds.get(other, 0.0) == speed)
            if 0 < rate < _FAR_SLOWER * alike:
                text = f"the NICs named {name} reach {rate_text(rate)}, against {rate_text(alike)} for the other NICs"
                yield Finding("rail_slow", "fault" if speed else "note", text, nic=name)
            elif 0 < rate < _FAR_SLOWER * speed:
                below.append(name)
        if below:
            text = f"most NICs named {', '.join(below)} reach less than half of their links' speed"
            yield Finding(
                "below_link", "note", f"{text}; if a core is the limit, as often over TCP, a slow one can pass"
            )
