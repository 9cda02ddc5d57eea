"""The healing monitor: estimates NIC health from the flows of all hosts and publishes schedules to the job log.

Every agent sums its ranks' flows, but only the leader judges and publishes. Its decisions are in the log, so a new
leader continues where the old one stopped.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import time
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from theseus_py import _core
from theseus_py.agent.monitors.flows import FlowSums
from theseus_py.agent.worker import Worker, WorkerError
from theseus_py.errors import TheseusError, from_code
from theseus_py.healing.blame import Flow, Observation
from theseus_py.healing.health import Monitor
from theseus_py.healing.publish import HEALING, Cluster, GainRule, Published, Record, ThetaRule, decide, learned

if TYPE_CHECKING:
    from theseus_py.agent.agent import Agent

__all__ = ["HealingMonitor", "Observer"]

_log = logging.getLogger(__name__)
_EVENTS_KEPT = 64
_LEARNED_SECONDS = 2.0  # between two checks of the learned capacity
_PLAN_SECONDS = 120.0  # a planner that takes longer is considered hung and is replaced
_LONGEST_BACKOFF = 10.0
_FAILURES_BEFORE_WARNING = 3  # consecutive failures before the user is warned
_FILLED_BY_A_PROBE = 250e6  # bytes per second that Python can reliably send
_SHORTEST_WINDOW = 10_000_000  # ns
_LONGEST_WINDOW = 500_000_000  # after a longer silence, a host's window restarts


class Observer:
    """Turns the sums of all hosts into flow observations, window by window. Does no I/O."""

    def __init__(self, hosts: list[str]) -> None:
        self.hosts = hosts
        self._before: dict[str, dict[str, Any]] = {}
        self._probed: dict[Flow, int] = {}  # when the last probe ended, by the clock of its source

    def observe(self, rows: dict[str, dict[str, Any]]) -> dict[tuple[int, int, int], Observation]:
        """Returns each flow's throughput since the last call, by (source, destination, rail).

        `rows` holds the latest FlowSums.rows of each host. Hosts without new data are omitted.
        """
        number = {str(row["identity"]): self.hosts.index(host) for host, row in rows.items() if host in self.hosts}
        seen: dict[tuple[int, int, int], Observation] = {}
        for host, row in rows.items():
            before = self._before.get(host)
            if host not in self.hosts or (before is not None and row["at"] - before["at"] < _SHORTEST_WINDOW):
                continue
            self._before[host] = row
            if before is None or row["at"] - before["at"] > _LONGEST_WINDOW:
                continue
            window = row["at"] - before["at"]
            known = {(flow[0], flow[1]): flow[2:] for flow in before["flows"]}
            for peer, rail, moved, waited, rescued, suspect in row["flows"]:
                moved_before, waited_before, rescued_before, _ = known.get((peer, rail), (0, 0, 0, 0))
                waited -= waited_before
                avoided = suspect > 0 or rescued > rescued_before
                if peer in number and (waited > 0 or avoided):
                    goodput = (moved - moved_before) * 1e9 / max(waited, 1)
                    share = min(1.0, waited / window)
                    flow = self.hosts.index(host), number[peer], rail
                    seen[flow] = Observation(goodput, share, window / 1e9, avoided)
        return seen

    def probes(self, rows: dict[str, dict[str, Any]], capacity: NDArray[np.float64]) -> dict[Flow, float]:
        """Returns new probe results as fractions of their reference probes, or of the NIC capacity."""
        seen: dict[Flow, float] = {}
        for host, row in rows.items():
            for dst, rail, rate, reference, at in row.get("probes", ()):
                if host not in self.hosts or dst not in self.hosts or not 0 <= rail < capacity.shape[1]:
                    continue
                flow = Flow(self.hosts.index(host), self.hosts.index(dst), int(rail))
                most = float(capacity[flow.src, rail]) or np.inf
                if self._probed.get(flow) != at:
                    self._probed[flow] = at
                    seen[flow] = min(1.0, rate / min(most, reference or most))
        return seen


@dataclass(frozen=True)
class _PlanRequest:
    """The arguments of `decide`, for the planner process. Exactly one of the two rules is set."""

    published: Published
    health: list[list[float]]
    cluster: Cluster
    gain: GainRule | None
    theta: ThetaRule | None


def _plan(request: _PlanRequest) -> list[Record]:
    return decide(request.published, request.health, request.cluster, request.gain or request.theta)


class HealingMonitor:
    """The agent.Monitor that heals around slow NICs."""

    def __init__(self, agent: Agent, rule: GainRule | ThetaRule | None = None) -> None:
        self._agent = agent
        self._rule = rule or GainRule()
        self._sums = FlowSums()
        self._rows: dict[str, dict[str, Any]] = {}
        self._observer: Observer | None = None
        self._monitor: Monitor | None = None
        self._published = Published()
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

    def describe(self) -> dict[str, Any]:
        """Returns what `theseus status` and `theseus top` show of it."""
        monitor = self._monitor
        return {
            "judges": monitor is not None,
            "health": None if monitor is None else monitor.health.tolist(),
            "capacity": None if monitor is None else monitor.capacity.tolist(),
            "map": self._published.healing,
            "events": list(self.events),
            "flows": self._sums.rows()["flows"],
        }

    def tick(self) -> None:
        """Reads the flows and sends them to the leader. On the leader, also judges them and publishes."""
        agent = self._agent
        self._sums.read(agent.rank_flow_pages())
        agent.exchange.publish({**self._sums.rows(), "probes": agent.prober.rows()})
        self._read_log()
        if agent.replica is None or agent.members is None or not agent.replica.is_leader:
            self._observer = self._monitor = None  # another agent is the leader
            self._succeeded()
            return
        hosts = [host for host, _ in agent.members.rows]
        # An unreachable host keeps its last rows, which yield no new observations.
        self._rows |= agent.exchange.rows
        rows = self._rows
        if len(hosts) < 2 or any(host not in rows or not rows[host]["identity"] for host in hosts):
            return
        rails = min(len(rows[host]["rates"]) for host in hosts)
        if rails == 0:
            return
        capacity = _capacity(rows, hosts, rails)
        self._warm_up(Cluster(len(hosts), rails))
        if self._observer is None or self._monitor is None:
            self._observer = Observer(hosts)
            # Continue from the state that a previous leader published.
            known = {divmod(index, rails): value for index, value in self._published.health.items()}
            self._monitor = Monitor(len(hosts), rails, capacity, health=known, usual=self._published.capacity)
        probes = self._observer.probes(rows, self._monitor.capacity)
        if self._monitor.step(time.monotonic(), self._observer.observe(rows), probes) is not None:
            self._due = True
            self._detected = time.monotonic_ns()
        self._ask_for_probes(self._monitor, hosts)
        self._publish_capacity(self._monitor)
        ranks = {int(rows[host]["ranks"]) for host in hosts}
        if self._due and (self._deciding is None or self._deciding.done()) and time.monotonic() >= self._retry_at:
            self._due = False
            # The ranks name NICs in the same way (csrc/transport/peer.cc).
            first_nics = tuple(_core.hash_plan(host.encode()) for host in hosts)
            cluster = Cluster(len(hosts), rails, ranks.pop() if len(ranks) == 1 else 0, first_nics)
            request = self._request(copy.deepcopy(self._published), self._monitor.health, cluster)
            self._deciding = asyncio.ensure_future(self._decide(request))

    def _publish_capacity(self, monitor: Monitor) -> None:
        """Publishes the learned capacity periodically, while all NICs are healthy."""
        now = time.monotonic()
        if now < self._learned_at + _LEARNED_SECONDS or (monitor.health < 1).any():
            return
        self._learned_at = now
        for record in learned(self._published, monitor.usual):
            self._agent.propose(record)

    def _ask_for_probes(self, monitor: Monitor, hosts: list[str]) -> None:
        """Requests probes.

        If a probe may be too slow to fill a NIC, it gets a reference rail that is healthy at both ends.
        """
        health, capacity = monitor.health, monitor.capacity
        for src, dst, rail in monitor.probes:
            if 0 < capacity[src, rail] <= _FILLED_BY_A_PROBE:
                self._agent.prober.want(hosts[src], hosts[dst], rail)
                continue
            sound = np.flatnonzero((health[src] == 1) & (health[dst] == 1))
            reference = next((int(other) for other in sound if other != rail), None)
            if reference is not None:
                self._agent.prober.want(hosts[src], hosts[dst], rail, reference)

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
            self._succeeded()
        except (WorkerError, asyncio.TimeoutError) as error:
            self._planner.close()  # so that it is tried again
            self._failed(error)

    def _succeeded(self) -> None:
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

    def _read_log(self) -> None:
        path = self._agent.log_path
        if self._files_seen != self._agent.log_files:  # the log was restarted or rewritten
            self._files_seen, self._reader, self._published = self._agent.log_files, None, Published()
        if self._reader is None:
            if not path.exists():
                return
            try:
                self._reader = _core.SharedLogReader(str(path))
            except TheseusError:
                return  # the file is incomplete
        while (record := self._reader.next()) is not None:
            before = self._published.healing
            self._published.take(_core.decode_record(record))
            if self._published.healing != before and self.events and "in_log" not in self.events[-1]:
                self.events[-1] |= {"in_log": time.monotonic_ns(), "map": self._published.healing}

    async def _decide(self, request: _PlanRequest) -> None:
        """Plans and proposes the resulting records. A decision that fails or is rejected is repeated."""
        detected = self._detected
        try:
            records = await asyncio.wait_for(self._planner.call(request), _PLAN_SECONDS)
            outcomes = [self._agent.propose(record) for record in records]
            if any(record["name"] == HEALING for record in records):
                self.events.append({"detected": detected, "planned": time.monotonic_ns()})
            for code, sentence in await asyncio.gather(*outcomes):
                if code != 0:
                    raise from_code(code, sentence)
            self._succeeded()
        except (WorkerError, TheseusError, asyncio.TimeoutError) as error:
            self._due = True
            self._failed(error)


def _capacity(rows: dict[str, Any], hosts: list[str], rails: int) -> Any:
    """Each NIC's bytes per second if all hosts report it; None if it must be learned."""
    rates = np.array([rows[host]["rates"][:rails] for host in hosts], dtype=np.float64)
    return rates if (rates > 0).all() else None
