"""Lowest progress rate first, in K levels by pruning the contention graph (paper section 4.2, Figures 6 and 7)."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median

import numpy as np
from numpy.typing import NDArray

from leveller.core.contention import Contention
from leveller.core.model import ClusterView, FlowId, JobView, Levels

__all__ = ["LowestRateFirst", "order_of", "prune"]


def order_of(view: ClusterView) -> list[str]:
    """Returns the jobs that have flows, in order of priority.

    Profiled jobs come first. The others are ordered by rate divided by weight, and then by name. A job with an unknown
    rate goes in the middle.
    """
    jobs = [view.jobs.get(name) or JobView(name) for name in {flow.job for flow in view.flows}]
    known = [job.rate / job.weight for job in jobs if job.rate is not None]
    middle = median(known) if known else 0.0

    def place(job: JobView) -> tuple[bool, float, str]:
        return not job.profiling, middle if job.rate is None else job.rate / job.weight, job.id

    return [job.id for job in sorted(jobs, key=place)]


def prune(view: ClusterView, order: list[str], count: int) -> Levels:
    """Returns `count` levels for jobs served in `order`.

    In each connected part of the contention graph the flows of the first job take the highest level that is left and
    leave the graph, which may fall into more parts; when one level is left, all that remain take it. So flows that
    never meet do not use up each other's levels, and a profiled job is alone at the top wherever it meets others.
    """
    return _named(view, count, _pruned(_contention(view, order), count))


def _contention(view: ClusterView, order: list[str]) -> Contention:
    return Contention(view.flows, {job: rank for rank, job in enumerate(order)})


def _named(view: ClusterView, count: int, level: NDArray[np.int64]) -> Levels:
    return Levels(count, {flow.id: each for flow, each in zip(view.flows, level.tolist(), strict=True)})


def _pruned(contention: Contention, count: int) -> NDArray[np.int64]:
    if count < 1:
        raise ValueError(f"the number of levels must be at least 1, not {count}")
    level = np.zeros(contention.flows, dtype=np.int64)
    present = np.ones(contention.flows, dtype=np.bool_)
    for highest in range(count - 1, 0, -1):
        if not present.any():
            break
        part = contention.parts(present)
        first = np.full(contention.flows, np.iinfo(np.int64).max)
        np.minimum.at(first, part[present], contention.rank[present])
        taken = present & (contention.rank == first[part])
        level[taken] = highest
        present &= ~taken
    return level


def _settled(contention: Contention, fresh: NDArray[np.int64], before: NDArray[np.int64]) -> NDArray[np.int64]:
    """Returns levels in the same order as `fresh`, raising as few flows as possible above `before`.

    A raised flow overtakes its own packets, which TCP treats as loss. Lowering is harmless, and it is usually an idle
    job, which has just completed an iteration, that must yield. Each flow therefore keeps its level or sinks below
    those that it must wait for. A connected part without room for that gets its fresh levels.
    """
    level = contention.sunk(before)
    part = contention.parts(np.ones(contention.flows, dtype=np.bool_))
    full = np.zeros(contention.flows, dtype=np.bool_)
    full[part[level < 0]] = True
    return np.where(full[part], fresh, level)


class LowestRateFirst:
    """LEVELLER's policy: strict priority to the job that is furthest behind. At least half of the best (Theorem 1)."""

    name = "lowest-rate-first"

    def __init__(self, levels: int = 6) -> None:
        if levels < 1:
            raise ValueError(f"the number of levels must be at least 1, not {levels}")
        self._levels = levels
        self._before: Mapping[FlowId, int] = {}

    def levels(self, view: ClusterView) -> Levels:
        """Returns levels by the rates of `view`, as near to the last ones as their order allows."""
        if not view.flows:
            return Levels(self._levels, {})
        contention = _contention(view, order_of(view))
        fresh = _pruned(contention, self._levels)
        # A profiled job rises to the top on all links: an RDMA process has one level, and Hermod leaves two bands.
        profiled = {job.id for job in view.jobs.values() if job.profiling}
        pairs = zip(view.flows, fresh.tolist(), strict=True)
        before = [each if flow.job in profiled else self._before.get(flow.id, each) for flow, each in pairs]
        found = _named(view, self._levels, _settled(contention, fresh, np.array(before, dtype=np.int64)))
        self._before = found.of
        return found
