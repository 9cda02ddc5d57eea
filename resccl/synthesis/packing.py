"""Packs spanning trees into the shares of the ways, and then makes them shallow.

A forest is an array `via` of shape (trees, ranks): the way by which each tree reaches each rank, and -1 at its root.

Trees grow one after the other, as in Lovász's proof of Edmonds' theorem: an edge may enter a set of ranks that the tree
has already reached only if the set has entries to spare. Testing every edge would take a maximum flow each. Instead the
growth respects a list of known sets; when it gets stuck, flows find the sets that were overdrawn, and it resumes from
the first tree that overdrew one. Only a tree that keeps overdrawing has all its edges tested.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from resccl.synthesis.flows import Mask, cuts_below
from resccl.synthesis.ways import Integers, Ways

_NEW_SETS = 16
_CHANCES = 3  # for a tree to grow untested
_SWEEPS = 6
_TRADING = 128  # trees in one assignment problem, whose cost grows with the cube


def pack(ways: Ways, shares: Integers, roots: Integers, likely: Sequence[Mask], check: Callable[[], None]) -> Integers:
    """Return a tree for each of `roots`, such that way w is in at most `shares[w]`. The shares must allow it."""
    packer = _Packer(ways, shares, roots, [side for side in likely if side.sum() > 1])
    first = 0
    while (stuck := packer.grow_from(first, check)) is not None:
        first = packer.learn(stuck)
        packer.faults[first] += 1
    return packer.via


class _Packer:
    def __init__(self, ways: Ways, shares: Integers, roots: Integers, sets: list[Mask]) -> None:
        self.ways, self.shares, self.roots, self.sets = ways, shares, roots, sets
        self.via = np.full((len(roots), ways.ranks), -1, dtype=np.int64)
        self.leaving: list[list[tuple[int, int]]] = [[] for _ in range(ways.ranks)]
        for way in np.flatnonzero(shares).tolist():
            self.leaving[ways.src[way]].append((way, int(ways.dst[way])))
        self.faults = [0] * len(roots)
        self.whole: list[int] = shares.tolist()
        self.left: list[int] = []  # of each way's share
        self.spare: list[int] = []  # entries of each set beyond those that the trees to come need
        self.sets_of: list[int] = []  # of each rank, a bit a set
        self.tight = 0  # the sets with none to spare

    def grow_from(self, first: int, check: Callable[[], None]) -> int | None:
        """Grow the trees from `first` on. Return the one that got stuck, if any."""
        self.via[first:] = -1
        left = self._left()
        sides = np.array(self.sets, dtype=bool).reshape(-1, self.ways.ranks)
        entries = (sides[:, self.ways.dst] & ~sides[:, self.ways.src]) @ left
        self.left, self.spare = left.tolist(), (entries - (~sides[:, self.roots[first:]]).sum(axis=1)).tolist()
        self.sets_of = [int.from_bytes(np.packbits(each, bitorder="little").tobytes(), "little") for each in sides.T]
        self.tight = sum(1 << number for number, spare in enumerate(self.spare) if spare <= 0)
        for tree in range(first, len(self.roots)):
            check()
            if not self._grow(tree):
                return tree
        return None

    def _grow(self, tree: int) -> bool:
        """Take the edge with the most of its share left: all ways then run out together, and cuts stay wide."""
        left, whole, sets_of = self.left, self.whole, self.sets_of
        root = rank = int(self.roots[tree])
        via, depth, reached_sets = [-1] * len(sets_of), 0, sets_of[root]
        tested, closed = self.faults[tree] >= _CHANCES, list[Mask]()
        edges: list[tuple[float, int, int, int, int]] = []
        for _ in range(len(via) - 1):
            for way, dst in self.leaving[rank]:
                if left[way] and via[dst] < 0 and dst != root:
                    heapq.heappush(edges, (-left[way] / whole[way], depth + 1, way, rank, dst))
            while edges:
                _, depth, way, src, rank = heapq.heappop(edges)
                again = sets_of[rank] & ~sets_of[src] & reached_sets
                if via[rank] < 0 and not again & self.tight and (not tested or self._is_safe(tree, way, closed)):
                    break
            else:
                self.via[tree] = via
                return False
            via[rank] = way
            left[way] -= 1
            reached_sets |= sets_of[rank]
            self._charge(again)
        self.via[tree] = via
        return True

    def _is_safe(self, tree: int, way: int, closed: list[Mask]) -> bool:
        """Return whether the later trees can do without this edge. `closed` collects sets with no entry to spare."""
        ways, later = self.ways, self.roots[tree + 1 :]
        src, dst = ways.src[way], ways.dst[way]
        if any(side[dst] and not side[src] for side in closed):
            return False
        capacities = np.concatenate([self.left, np.ones(len(later))])
        capacities[way] -= 1
        edges = np.append(ways.src, np.full(len(later), ways.ranks)), np.append(ways.dst, later), capacities
        short = list(cuts_below(len(later) - 0.5, edges, ways.ranks, [dst])) if len(later) else []
        closed += short
        return not short

    def _charge(self, sets: int) -> None:
        while sets:
            number = sets.bit_length() - 1
            sets ^= 1 << number
            self.spare[number] -= 1
            self.tight |= (self.spare[number] == 0) << number

    def learn(self, stuck: int) -> int:
        """Add sets that the trees up to `stuck` have overdrawn, and return the first tree that overdrew one."""
        ranks = self.ways.ranks
        reached = (self.via[stuck] >= 0) | (np.arange(ranks) == self.roots[stuck])
        later, partial, source = self.roots[stuck + 1 :], ranks, ranks + 1
        edges = (
            np.concatenate([self.ways.src, np.full(len(later) + 1, source), np.full(reached.sum(), partial)]),
            np.concatenate([self.ways.dst, later, [partial], np.flatnonzero(reached)]),
            np.concatenate([self._left(), np.ones(len(later) + 1 + reached.sum())]),
        )
        sinks = np.argsort(reached, kind="stable")
        found = {
            side[:ranks].tobytes(): side[:ranks]
            for side in islice(cuts_below(len(later) + 0.5, edges, source, sinks), _NEW_SETS)
        }
        if not found or any(side.tobytes() in found for side in self.sets):
            raise AssertionError("the shares do not hold the trees")
        self.sets += found.values()
        return min(self._first_to_overdraw(side, stuck) for side in found.values())

    def _first_to_overdraw(self, side: Mask, stuck: int) -> int:
        enters = np.append(side[self.ways.dst] & ~side[self.ways.src], False)
        needed = ~side[self.roots]
        spare = self.shares[enters[:-1]].sum() - needed.sum()
        overdrawn = np.cumsum(enters[self.via[:stuck]].sum(axis=1) - needed[:stuck]) > spare
        return int(np.argmax(overdrawn)) if overdrawn.any() else stuck

    def _left(self) -> Integers:
        return self.shares - np.bincount(self.via[self.via >= 0], minlength=len(self.shares))


def climb(ways: Ways, via: Integers, lengths: NDArray[np.float64]) -> tuple[Integers, NDArray[np.float64]]:
    """Return for each tree and rank the root above it, and the sum of `lengths` of the ways from there."""
    trees, ranks = via.shape
    offsets = np.arange(trees)[:, None] * ranks
    top = (np.where(via >= 0, ways.src[via], np.arange(ranks)) + offsets).ravel()
    distance = np.where(via >= 0, lengths[via], 0.0).ravel()
    while (further := distance[top]).any():
        distance, top = distance + further, top[top]
    return top.reshape(via.shape) - offsets, distance.reshape(via.shape)


def flatten(ways: Ways, via: Integers, lengths: NDArray[np.float64], check: Callable[[], None]) -> Integers:
    """Return trees with the same load on every way and a smaller sum of squared depths.

    Every tree enters a rank once, so the trees can trade their ways into it: an assignment problem for each rank.
    """
    via, lengths = via.copy(), lengths / lengths.max()
    total = float((climb(ways, via, lengths)[1] ** 2).sum())
    shuffle = np.random.RandomState(0)  # the generator whose numbers NumPy keeps from release to release
    for _ in range(_SWEEPS):
        gain = 0.0
        for rank in range(ways.ranks):
            check()
            trees = shuffle.permutation(np.flatnonzero(via[:, rank] >= 0))
            for some in np.array_split(trees, len(trees) // (_TRADING + 1) + 1):
                gain += _trade(ways, via, some, rank, lengths)
        if gain < 0.03 * total:
            break
        total -= gain
    return via


def _trade(ways: Ways, via: Integers, trees: Integers, rank: int, lengths: NDArray[np.float64]) -> float:
    """Deal these trees' ways into `rank` anew, and return the gain."""
    from scipy.optimize import linear_sum_assignment

    offered, detached = via[trees, rank], via[trees]
    if len(trees) < 2 or (offered == offered[0]).all():
        return 0.0
    detached[:, rank] = -1
    top, distance = climb(ways, detached, lengths)
    below = top == rank
    depth = distance[:, ways.src[offered]] + lengths[offered]
    costs = depth * (below.sum(axis=1)[:, None] * depth + 2 * (distance * below).sum(axis=1)[:, None])
    costs[below[:, ways.src[offered]]] = np.inf  # a cycle
    rows, columns = linear_sum_assignment(costs)
    via[trees, rank] = offered[columns]
    return float(costs.trace() - costs[rows, columns].sum())
