"""Removes the switches: decides how many trees use each way, so that only ranks and direct edges remain.

By Edmonds' theorem the trees exist exactly if every set of ranks is entered at least as often as there are trees with
roots outside it. A linear program finds the shortest time in which the wires carry such shares; maximum flows find the
sets that it still violates; and a small integer program rounds. It has one variable for each orbit of ways, so its
size does not grow with the number of equal hosts.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from resccl.fabric.model import Fabric
from resccl.synthesis.flows import Mask, cuts_below
from resccl.synthesis.ways import Integers, Ways

Vector = NDArray[np.float64]

_PRECISION = 2e-4
_NEW_CUTS = 64  # in one round
_ROUNDS = 16
_FRUGAL_ROUNDS = 4
_NODES = 200  # of branch and bound; a limit in seconds would make the result depend on the machine
_WINDOWS = (0, 2)  # how far a share may move beyond its two nearest integers
_RELAXATIONS = (1.0, 1.01, 1.04, 1.15, 1.5, 2.0)  # of the time, where no rounding is found


class Shares:
    """The program for trees with `roots[r]` times k of them at rank r. Times are for chunks of one byte.

    `both_ways`: each tree also runs backwards, as in AllReduce. `check` is called between steps and may raise.
    """

    def __init__(
        self,
        fabric: Fabric,
        ways: Ways,
        roots: Integers,
        both_ways: bool,
        likely_cuts: Sequence[Mask],
        check: Callable[[], None],
    ) -> None:
        self.ways, self.roots, self.check = ways, roots, check
        self.columns = int(ways.orbit.max()) + 1
        self.loads, self.speeds = self._wire_rows(fabric, both_ways)
        self.costs, self.evenness = self._objective()
        self.cuts: dict[tuple[tuple[int, int], ...], int] = {}  # a row, and the roots outside its set
        for side in likely_cuts:
            self._add_cut(side)
        # A rotation moves a single root, so then the ranks of one host do not stand for all.
        self.sinks = ways.representatives if roots.all() else tuple(range(ways.ranks))

    def find(self, k: int, least: float, most: float) -> tuple[Integers, float] | None:
        """Return the trees on each way and their time, if that can be below `most`. `least` is a known bound."""
        spread = None
        for _ in range(_ROUNDS):  # new cuts may need a longer time
            time = self._least_time(k, least, most)
            if time is None:
                return None
            least, known = time, len(self.cuts)
            spread = self._without_violations(k, time, None, 0)
            if spread is not None or len(self.cuts) == known:
                break
        for time in (least * factor for factor in _RELAXATIONS if least * factor <= most):
            near = spread if time == least else self._without_violations(k, time, None, 0)
            for window in _WINDOWS if near is not None else ():
                if (whole := self._without_violations(k, time, near, window)) is not None:
                    return whole.astype(np.int64)[self.ways.orbit], float((self.loads @ whole / self.speeds).max())
        return None

    def _least_time(self, k: int, low: float, high: float) -> float | None:
        """Bisect. A wire carries whole chunks, so only the times at which some wire gains one need a trial."""

        def trial(time: float) -> float | None:
            found = self._solve(k, time, np.zeros(self.columns))
            return None if found is None else float((np.ceil(self.loads @ found - 1e-6) / self.speeds).max())

        def next_after(time: float) -> float:
            return float(((self._capacities(time) + 1) / self.speeds).min())

        if low > high:
            return None
        best = trial(high) if math.isfinite(high) else None
        while best is None:
            if math.isfinite(high):
                return None
            best = trial(2 * low)
            low = low if best is not None else next_after(2 * low)
        time = low
        while best > low * (1 + _PRECISION):
            found = trial(time)
            best, low = (best, next_after(time)) if found is None else (found, low)
            time = (low + best) / 2
        return best

    def _without_violations(self, k: int, time: float, near: Vector | None, window: int) -> Vector | None:
        """Return evenly spread shares, or with `near` whole ones close to it, that no cut refutes.

        The smallest shares load the wires least, but sparse ones can violate one cut after another. So after a few
        rounds the shares fill the wires instead, and the trees will leave some unused.
        """
        for number in range(_ROUNDS):
            fill = number >= _FRUGAL_ROUNDS
            found = self._spread(k, time, fill) if near is None else self._round(k, time, near, window, fill)
            if found is None or not self._add_violated(k, found):
                return found
        return None

    def _spread(self, k: int, time: float, fill: bool) -> Vector | None:
        weights = np.where(np.arange(len(self.costs)) < self.columns, -1.0, 0.25) if fill else 1.0
        found = self._solve(k, time, weights * self.costs, further=self.evenness)
        return None if found is None else found[: self.columns]

    def _round(self, k: int, time: float, near: Vector, window: int, fill: bool) -> Vector | None:
        low, high = np.floor(near + 1e-6), np.ceil(near - 1e-6)
        if window == 0 and (low == high).all() and self._satisfies_cuts(k, low):
            return low
        limits = np.maximum(low - window, 0), high + window
        found = self._solve(k, time, (-0.01 if fill else 1.01) - (near - low), limits=limits)
        return None if found is None else np.round(found)

    def _satisfies_cuts(self, k: int, shares: Vector) -> bool:
        return all(sum(shares[column] * n for column, n in row) >= k * need for row, need in self.cuts.items())

    def _solve(
        self, k: int, time: float, costs: Vector, further: Any = None, limits: tuple[Vector, Vector] | None = None
    ) -> Vector | None:
        """Solve with `further` rows that are at most 0; in integers if there are `limits`."""
        from scipy.optimize import Bounds, LinearConstraint, milp

        self.check()
        loads = self.loads.copy()
        loads.resize(len(self.speeds), len(costs))
        rows = [
            LinearConstraint(loads, -np.inf, self._capacities(time)),
            LinearConstraint(_matrix(list(self.cuts), len(costs)), k * np.array(list(self.cuts.values())), np.inf),
            *([] if further is None else [LinearConstraint(further, -np.inf, 0)]),
        ]
        found = milp(
            costs,
            constraints=rows,
            integrality=np.full(len(costs), limits is not None),
            bounds=Bounds(*(limits or (0, np.inf))),
            options={"node_limit": _NODES, "mip_rel_gap": 0.5},
        )
        return None if found.x is None else np.asarray(found.x)

    def _capacities(self, time: float) -> Vector:
        return np.floor(time * self.speeds * (1 + 1e-9))

    def _add_violated(self, k: int, shares: Vector) -> bool:
        ranks, known = self.ways.ranks, dict(self.cuts)
        edges = (
            np.concatenate([self.ways.src, np.full(ranks, ranks)]),
            np.concatenate([self.ways.dst, np.arange(ranks)]),
            np.concatenate([np.maximum(shares, 0)[self.ways.orbit], k * self.roots]),
        )
        for side in islice(cuts_below(k * self.roots.sum() - 1e-3, edges, ranks, self.sinks), _NEW_CUTS):
            self._add_cut(side[:ranks])
        return self.cuts != known

    def _add_cut(self, side: Mask) -> None:
        entering = self.ways.orbit[side[self.ways.dst] & ~side[self.ways.src]]
        row = tuple(sorted(Counter(entering.tolist()).items()))
        self.cuts[row] = max(self.cuts.get(row, 0), int(self.roots[~side].sum()))

    def _wire_rows(self, fabric: Fabric, both_ways: bool) -> tuple[Any, Vector]:
        """Return what each wire carries as a sum of shares, and its speed. Of equal sums only the slowest is kept."""
        carried: dict[int, Counter[int]] = {}
        for route, orbit in zip(self.ways.routes, self.ways.orbit.tolist(), strict=True):
            for wire in (*route.wires, *(each ^ 1 for each in route.wires if both_ways)):
                carried.setdefault(wire, Counter())[orbit] += 1
        slowest: dict[tuple[tuple[int, int], ...], float] = {}
        for wire, orbits in carried.items():
            row = tuple(sorted(orbits.items()))
            slowest[row] = min(slowest.get(row, math.inf), fabric.wires[wire].speed)
        return _matrix(list(slowest), self.columns), np.array(list(slowest.values()))

    def _objective(self) -> tuple[Vector, Any]:
        """Prefer fast ways, and load the like ways into a rank equally: even shares leave room for shallow trees.

        Each group of like ways gets a further variable, the load of its busiest.
        """
        arriving = np.flatnonzero(np.isin(self.ways.dst, self.ways.representatives))  # one way of each orbit
        examples = arriving[np.argsort(self.ways.orbit[arriving])]
        routes = [self.ways.routes[way] for way in examples]
        slowest = min(route.speed for route in routes)
        costs = [max(slowest / route.speed, 1e-4) for route in routes]
        groups: dict[tuple[int, int], list[int]] = {}
        for column, route in enumerate(routes):
            groups.setdefault((int(self.ways.dst[examples[column]]), len(route.wires)), []).append(column)
        rows: list[tuple[tuple[int, float], ...]] = []
        for columns in groups.values():
            fastest = max(routes[column].speed for column in columns)
            rows += [((column, fastest / routes[column].speed), (len(costs), -1.0)) for column in columns]
            costs.append(2 * len(columns) * min(costs[column] for column in columns))
        return np.array(costs), _matrix(rows, len(costs))


def _matrix(rows: Sequence[Sequence[tuple[int, float]]], columns: int) -> Any:
    from scipy.sparse import csr_array

    terms = np.array([term for row in rows for term in row], dtype=np.float64).reshape(-1, 2)
    starts = np.cumsum([0, *map(len, rows)], dtype=np.int32)
    return csr_array((terms[:, 1], terms[:, 0].astype(np.int32), starts), shape=(len(rows), columns))
