"""Re-ranks periodically, since re-ranking at every event costs more than it gains (paper section 3.2)."""

from __future__ import annotations

from leveller.core.model import ClusterView, FiveTuple, LevelPolicy, Levels

__all__ = ["Lazy", "period_for"]

#: The default period, in seconds, while no job has an ideal time.
_UNKNOWN_PERIOD = 1.0
#: A queue pair may have to reconnect for a new level.
_LEAST_RDMA_PERIOD = 2.0


def period_for(view: ClusterView) -> float:
    """Returns the default seconds between rankings: the shortest step of the jobs with flows."""
    sending = {flow.job for flow in view.flows}
    ideals = [job.ideal for job in view.jobs.values() if job.id in sending and job.ideal is not None]
    has_rdma = any(isinstance(flow.id, FiveTuple) and flow.id.protocol == "udp" for flow in view.flows)
    return max(min(ideals, default=_UNKNOWN_PERIOD), _LEAST_RDMA_PERIOD if has_rdma else 0.0)


class Lazy:
    """Asks `policy` once in `period` seconds, and keeps its levels in between. A job loses at most a period by that
    (Corollary 1). With None, the period follows the jobs' steps.

    A change in the set of flows, of profiled jobs or of jobs at a rate of 0 triggers an immediate ranking.
    """

    def __init__(self, policy: LevelPolicy, period: float | None) -> None:
        if period is not None and not period >= 0:
            raise ValueError(f"the period must not be negative: {period:g}")
        self._policy = policy
        self._period = period
        self._asked: float | None = None
        self._seen: object = None
        self._levels = Levels(1, {})

    @property
    def name(self) -> str:
        """As the policy's."""
        return self._policy.name

    def levels(self, view: ClusterView) -> Levels:
        """Returns the kept levels, or new ones where it is time."""
        seen = (
            frozenset((flow.id, flow.path) for flow in view.flows),
            frozenset(job.id for job in view.jobs.values() if job.profiling),
            frozenset(job.id for job in view.jobs.values() if job.rate == 0),
        )
        period = period_for(view) if self._period is None else self._period
        if self._asked is None or view.now >= self._asked + period or seen != self._seen:
            self._levels = self._policy.levels(view)
            self._asked, self._seen = view.now, seen
        return self._levels
