"""Plans for the leader's health map, and proposes the resulting records to the job log."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from theseus_py import _core
from theseus_py.agent.worker import Worker, WorkerError
from theseus_py.errors import TheseusError, from_code
from theseus_py.healing.health import Monitor
from theseus_py.healing.publish import HEALING, Cluster, GainRule, Published, Record, ThetaRule, decide, learned

if TYPE_CHECKING:
    from theseus_py.agent.agent import Agent

__all__ = ["Publisher"]

_log = logging.getLogger(__name__)
_EVENTS_KEPT = 64
_LEARNED_SECONDS = 2.0  # between two checks of the learned capacity
_PLAN_SECONDS = 120.0  # a planner that takes longer is considered hung and is replaced
_LONGEST_BACKOFF = 10.0
_FAILURES_BEFORE_WARNING = 3  # consecutive failures before the user is warned


@dataclass(frozen=True)
class _PlanRequest:
    """The arguments of `decide`, for the planner process. Exactly one of the two rules is set."""

    published: Published
    health: list[list[float]]
    cluster: Cluster
    gain: GainRule | None
    theta: ThetaRule | None
    first: tuple[tuple[str, int], ...] = ()


def _plan(request: _PlanRequest) -> list[Record]:
    return decide(
        request.published, request.health, request.cluster, request.gain or request.theta, first=request.first
    )


class Publisher:
    """Every agent follows the log in `published`, so that it can take over. Only the leader's calls `update`."""

    def __init__(self, agent: Agent, rule: GainRule | ThetaRule) -> None:
        self._agent = agent
        self._rule = rule
        self.published = Published()
        self._reader: _core.SharedLogReader | None = None
        self._files_seen = 0
        self._deciding: asyncio.Future[None] | None = None
        self._failures = 0
        self._retry_at = 0.0
        self.problem = ""
        self._detected = 0
        # Planning runs in a separate process, so that the agent keeps meeting Raft's timeouts.
        self._planner = Worker(_plan)
        self._warming: asyncio.Future[None] | None = None
        self._learned_at = time.monotonic()
        self._due = False  # health has changed since the last decision began
        # For recent decisions, the times of detection, planning and commit (this host's monotonic clock, ns).
        self.events: deque[dict[str, Any]] = deque(maxlen=_EVENTS_KEPT)

    def update(self, monitor: Monitor, cluster: Cluster, changed: bool) -> None:
        """Starts what is due. `changed`: whether the monitor's health map differs from that of the last call."""
        if changed:
            self._due, self._detected = True, time.monotonic_ns()
        self._warm_up(cluster)
        self._publish_capacity(monitor)
        if self._due and (self._deciding is None or self._deciding.done()) and time.monotonic() >= self._retry_at:
            self._due = False
            self._deciding = asyncio.ensure_future(self._decide(monitor.planned, cluster))

    def _requests_in_use(self, cluster: Cluster) -> tuple[tuple[str, int], ...]:
        """Returns the collectives and sizes that this host's ranks have run in the communicator of all ranks."""
        reports = [report for _, report in self._agent.rank_reports() if report.ranks == cluster.ranks]
        return tuple({(each.collective, 1 << each.size_class) for report in reports for each in report.selections})

    def _publish_capacity(self, monitor: Monitor) -> None:
        """Publishes the learned capacity periodically, while all NICs are healthy."""
        now = time.monotonic()
        if now < self._learned_at + _LEARNED_SECONDS or monitor.marked:
            return
        self._learned_at = now
        for record in learned(self.published, monitor.usual):
            self._agent.propose(record)

    def _request(self, published: Published, health: NDArray[np.float64], cluster: Cluster) -> _PlanRequest:
        rules = (self._rule, None) if isinstance(self._rule, GainRule) else (None, self._rule)
        return _PlanRequest(published, health.tolist(), cluster, *rules)

    def _warm_up(self, cluster: Cluster) -> None:
        """Starts or restarts the planner and runs a dummy plan, so that the solver is loaded when it is needed."""
        is_busy = any(call is not None and not call.done() for call in (self._warming, self._deciding))
        # A pending decision starts the planner itself. A warm-up between two decisions would hide repeated failures.
        if not (is_busy or self._due) and time.monotonic() >= self._retry_at and not self._planner.is_alive:
            health = np.ones((cluster.hosts, cluster.rails))
            health[0, 0] = 0.25
            self._warming = asyncio.ensure_future(self._try_planner(self._request(Published(), health, cluster)))

    async def _try_planner(self, request: _PlanRequest) -> None:
        try:
            await asyncio.wait_for(self._planner.call(request), _PLAN_SECONDS)
            self.succeeded()
        except (TimeoutError, WorkerError) as error:
            self._planner.close()  # so that it is tried again
            self._failed(error)

    def succeeded(self) -> None:
        """Forgets earlier failures."""
        self._failures, self.problem = 0, ""

    def _failed(self, error: Exception) -> None:
        """Backs off, and reports repeated failures."""
        self._failures += 1
        self._retry_at = time.monotonic() + min(_LONGEST_BACKOFF, 0.1 * 2 ** min(self._failures, 10))
        why = f"the agent cannot publish schedules around slow NICs: {str(error) or 'its planner does not answer'}"
        _log.warning("%s", why)
        if self._failures >= _FAILURES_BEFORE_WARNING:
            self.problem = why

    def close(self) -> None:
        """Ends the planner."""
        for call in (self._warming, self._deciding):
            if call is not None:
                call.cancel()
        self._planner.close()

    def read_log(self) -> None:
        """Takes in the new records of the job log."""
        if self._files_seen != self._agent.log_files:  # the log was restarted or rewritten
            self._files_seen, self._reader, self.published = self._agent.log_files, None, Published()
        if self._reader is None:
            if not self._files_seen:
                return
            try:
                self._reader = _core.SharedLogReader(str(self._agent.log_path))
            except TheseusError:
                return  # the file is incomplete
        while (record := self._reader.next()) is not None:
            before = self.published.healing
            self.published.take(_core.decode_record(record))
            if self.published.healing != before and self.events and "in_log" not in self.events[-1]:
                self.events[-1] |= {"in_log": time.monotonic_ns(), "map": self.published.healing}

    async def _decide(self, health: NDArray[np.float64], cluster: Cluster) -> None:
        """Plans and proposes the resulting records. A decision that fails or is rejected is repeated."""
        detected = self._detected
        try:
            is_urgent = not self.published.healing and cluster.suits_linear_program
            if is_urgent and (in_use := self._requests_in_use(cluster)):
                await self._publish(replace(self._request(self.published, health, cluster), first=in_use), detected)
            await self._publish(self._request(self.published, health, cluster), detected)
            self.succeeded()
        except (TimeoutError, WorkerError, TheseusError) as error:
            self._due = True
            self._failed(error)

    async def _publish(self, request: _PlanRequest, detected: int) -> None:
        records = await asyncio.wait_for(self._planner.call(request), _PLAN_SECONDS)
        outcomes = [self._agent.propose(record) for record in records]
        if any(record["name"] == HEALING for record in records):
            self.events.append({"detected": detected, "planned": time.monotonic_ns()})
        for code, sentence in await asyncio.gather(*outcomes):
            if code != 0:
                raise from_code(code, sentence)
        self.read_log()
