"""Which hosts and NICs measure each other. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence

from theseus_py.check.cluster.hosts import Nic

__all__ = ["matchings", "nic_pairs", "partners_for"]


def matchings(hosts: int) -> list[list[tuple[int, int]]]:
    """Returns the pairs of each round. No two hosts meet twice, and of an odd number one rests in each round.

    A NIC counts by its best result, so it needs only one healthy partner, and three rounds serve any number of hosts.
    They are rounds of a round-robin tournament, each with near and distant partners. The first two join all hosts.
    """
    circle = hosts - 1 + hosts % 2  # the last seat stays fixed, and is empty for an odd number
    rounds = []
    for turn in sorted({0, 1 % circle, max(2, circle // 4) % circle}) if hosts > 1 else ():
        pairs = [((turn + step) % circle, (turn - step) % circle) for step in range(1, circle // 2 + 1)]
        rounds.append([*pairs, (turn, circle)] if circle < hosts else pairs)
    return rounds


def partners_for(
    suspects: Sequence[int], hosts: int, met: Collection[frozenset[int]], fits: Callable[[int, int], bool]
) -> list[tuple[int, int]]:
    """Gives each suspect a host that `fits` it, if possible a new one. Where others run out, suspects meet."""
    free, pairs, waiting = sorted(set(range(hosts)) - set(suspects)), [], list(suspects)
    while waiting:
        suspect = waiting.pop(0)
        for group in (free, waiting):
            if (partner := _partner_among(group, suspect, met, fits)) is not None:
                group.remove(partner)
                pairs.append((suspect, partner))
                break
        else:
            free.append(suspect)  # it may still fit a later suspect
    return pairs


def _partner_among(
    hosts: Sequence[int], suspect: int, met: Collection[frozenset[int]], fits: Callable[[int, int], bool]
) -> int | None:
    new_first = sorted(hosts, key=lambda each: frozenset((suspect, each)) in met)
    return next((each for each in new_first if fits(suspect, each)), None)


def nic_pairs(ours: Sequence[Nic], theirs: Sequence[Nic]) -> list[tuple[Nic, Nic]]:
    """Pairs two hosts' NICs as a job does: by subnet, then by name, and the rest in order."""
    left, right, pairs = list(ours), list(theirs), []
    keys: tuple[Callable[[Nic], str], ...] = (lambda nic: nic.subnet, lambda nic: nic.name)
    for key in keys:
        counts = Counter(map(key, left)), Counter(map(key, right))
        for nic in [each for each in left if key(each) and counts[0][key(each)] == counts[1][key(each)] == 1]:
            other = next(each for each in right if key(each) == key(nic))
            pairs.append((nic, other))
            left.remove(nic)
            right.remove(other)
    return [*pairs, *zip(left, right, strict=False)]
