"""Judges the cabling by the broadcasts that each NIC hears, and the switches' MTUs by the packets that pass."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence

from theseus_py.check.cluster.hosts import End, Path
from theseus_py.check.cluster.judges.peers import culprits, listed
from theseus_py.finding import Finding

__all__ = ["judge_cables", "judge_paths"]


def judge_cables(subnets: Mapping[End, str], heard: Mapping[End, Mapping[str, int]]) -> Iterator[Finding]:
    """A NIC is at the wrong switch if it misses most of its own subnet, and hears more of another.

    `heard` counts, by their subnets, the NICs of other hosts whose broadcasts a NIC has received.
    """
    members = Counter(subnets.values())
    misplaced: dict[str, dict[End, str]] = defaultdict(dict)  # by own subnet: the one that it hears instead
    for end, counts in heard.items():
        own, other = subnets[end], max(counts, key=counts.__getitem__)
        if 2 * counts.get(own, 0) < members[own] - 1 and counts.get(own, 0) < counts[other]:
            misplaced[own][end] = other
    for own, ends in misplaced.items():
        if len(ends) == members[own]:  # as with two hosts, of which either may be wrong
            text = f"the NICs of subnet {own} are not cabled to the same switch: {listed(list(map(str, ends)))}"
            yield Finding("miscabled", "fault", text, nic=next(iter(ends)).nic)
            continue
        for end, other in ends.items():
            text = f"{end} has an address in {own}, but is cabled to the switch of {other}"
            yield Finding("miscabled", "fault", text, *end)


def judge_paths(paths: Sequence[Path]) -> Iterator[Finding]:
    """A path on which nothing has arrived says nothing, because a firewall may drop UDP."""
    paths = [path for path in paths if path.arrived]
    trials = [((path.source, "sends"), (path.target, "receives"), path.arrived >= path.sent) for path in paths]
    named = {end for end, _ in culprits(trials)}
    short = [path for path in paths if path.arrived < path.sent]
    for end in sorted(named):
        path = next(each for each in short if end in (each.source, each.target))
        text = f"{end} loses packets of its MTU, {path.sent}, while those of {path.arrived} pass"
        yield Finding("path_mtu", "fault", f"{text}: raise the MTU of its switch port", *end)
    if rest := [path for path in short if named.isdisjoint((path.source, path.target))]:
        examples = listed([f"{each.source} to {each.target} passes {each.arrived} of {each.sent}" for each in rest])
        yield Finding("path_mtu", "fault", f"the network has a smaller MTU than the hosts: {examples}")
