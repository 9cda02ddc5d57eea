"""The healing monitor: estimates the health of NICs from the ranks' flows, and publishes schedules to the job log.

Every agent judges the flows of its own host (healing/verdict.py) and reports a verdict to the leader. Only the leader
marks NICs (leader.py) and publishes (publisher.py). Its decisions are in the log, so a new leader continues where the
old one stopped.
"""

from __future__ import annotations

import math
import secrets
import time
from typing import TYPE_CHECKING, Any

import msgspec

from theseus_py.agent.monitors.flows import FlowSums
from theseus_py.agent.monitors.leader import Leader
from theseus_py.agent.monitors.messages import INVENTORY_SECONDS, Directive, Memory, Report
from theseus_py.agent.monitors.publisher import Publisher
from theseus_py.agent.peers.traffic import add_nic
from theseus_py.agent.recording.network import Findings
from theseus_py.healing.layout import Inventory
from theseus_py.healing.publish import HEALTH, GainRule, ThetaRule
from theseus_py.healing.verdict import HostJudge, Verdict, window_seconds

if TYPE_CHECKING:
    from theseus_py.agent.agent import Agent

__all__ = ["HealingMonitor"]

# After this time without traffic the monitor ticks less often. The hosts would then see a burst at different times,
# so a job that has paused before gets a multiple of that pause.
_IDLE_AFTER_SECONDS, _IDLE_AFTER_PAUSES, _LATEST_IDLE_SECONDS = 2.5, 3, 60.0
_IDLE_TICK_SECONDS = 0.3
# In case they were lost, an unchanged report and an unanswered directive are repeated at these intervals.
_REPORT_AGAIN_SECONDS = 2.0
_DIRECT_AGAIN_SECONDS = 0.25
_LATE_SECONDS = 0.5  # a window that ends later restarts the spans: the agent did not run, and probably no rank did


class HealingMonitor:
    """The agent.Monitor that heals around slow NICs."""

    def __init__(self, agent: Agent, rule: GainRule | ThetaRule | None = None) -> None:
        self._agent = agent
        self._sums = FlowSums()
        self._judge = HostJudge()
        self._inventory: tuple[Inventory | None, str] = None, ""  # with its JSON
        self._directive = Directive()
        self._memory: Memory | None = None
        self._job_made = 0
        self._window = 0.0
        self._reported: tuple[object, float] = None, 0.0  # the last report with its recipient, and when it was sent
        self._introduced: tuple[object, float] = None, 0.0  # the same for the inventory
        self._sent_at = math.inf  # the last traffic of this host
        self._idle_at = time.monotonic() + _IDLE_AFTER_SECONDS  # on the leader, any host's traffic postpones it
        self._leader: Leader | None = None
        self._directed: tuple[Directive | None, float] = None, 0.0
        self._publisher = Publisher(agent, rule or GainRule())
        agent.exchange.on_directive = self._on_directive
        agent.recorder.findings = self._findings

    @property
    def problem(self) -> str:
        return self._publisher.problem

    def describe(self) -> dict[str, Any]:
        """Returns what `theseus status` and `theseus top` show of it."""
        monitor = None if self._leader is None else self._leader.monitor
        return {
            "judges": monitor is not None,
            "watched": self._directive.window > 0,  # a leader has heard from all hosts
            "health": None if monitor is None else monitor.health.tolist(),
            "capacity": None if monitor is None else monitor.capacity.tolist(),
            "map": self._publisher.published.healing,
            "events": list(self._publisher.events),
            "nics": [nic.name for nic in self._sums.inventory.nics],
            "flows": self._sums.rows(),
            "slow": list(self._directive.slow),
            "causes": list(self._directive.causes),
        }

    def _findings(self) -> Findings:
        told, log = self._directive, self._publisher.published
        rate, log_id = told.rate or log.capacity, self._agent.log.log_id
        layout = None if self._leader is None else self._leader.layout
        ids = {} if layout is None else layout.names_of(log.slow_nics)
        return Findings(told.window > 0, told.slow, told.causes, rate, log.slow_nics, log.healing, log_id, ids)

    def tick(self) -> float:
        """Judges this host's flows, and on the leader all hosts' verdicts. Returns the seconds to the next tick."""
        agent, now = self._agent, time.monotonic()
        self._publisher.read_log()
        self._remember()
        if agent.members is None or len(agent.members.rows) < 2:
            self._leader, self._directive = None, Directive()
            return _IDLE_TICK_SECONDS
        self._judge_host(now)
        # Until a new group has begun its log, the publisher still has the last one.
        if agent.replica is not None and agent.replica.is_leader and agent.log.log_id:
            self._lead(now, tuple(host for host, _ in agent.members.rows))
        else:
            self._leader = None
            self._publisher.succeeded()
        is_idle = now > self._idle_at
        self._window = self._directive.window or window_seconds(len(agent.members.rows))
        return max(self._window, _IDLE_TICK_SECONDS if is_idle else 0.0)

    def close(self) -> None:
        """Ends the planner."""
        self._publisher.close()

    # --- On every host.

    def _remember(self) -> None:
        """Keeps the slow NICs of the newest log that has judged any, for the first leader of the next log."""
        published, members = self._publisher.published, self._agent.members
        if members is not None and members.made != self._job_made:  # another job of the same name, or a merge of two
            self._memory, self._job_made = None, members.made
        if self._agent.log.log_id and HEALTH in published.defined:  # between two logs, it is still the old one's
            slow = self._directive.slow if self._directive.window or self._memory is None else self._memory.slow
            self._memory = Memory(published.slow_nics, published.capacity, slow) if published.slow_nics else None

    def _judge_host(self, now: float) -> None:
        counts = self._sums.read(self._agent.rank_flow_pages())
        self._agent.prober.usual = self._directive.rate
        inventory = self._sums.inventory
        if inventory is not self._inventory[0]:
            self._inventory = inventory, msgspec.json.encode(inventory).decode()
            self._judge.rates = {nic.id: nic.rate for nic in inventory.nics if nic.rate > 0}
            virtual = {
                nic.address: rail if inventory.shared else 0 for rail, nic in enumerate(inventory.nics) if nic.rate
            }
            # Virtual NICs that share an address cannot be told apart by a probe.
            self._agent.prober.virtual_nics = virtual if len(virtual) == len(inventory.nics) else {}
            for nic in inventory.nics:
                add_nic(nic.address, nic.name)
            self._agent.channel.listen_also(nic.address for nic in inventory.nics)
        if counts.waited.any() or counts.avoided.any():
            patience = min(_IDLE_AFTER_PAUSES * (now - self._sent_at), _LATEST_IDLE_SECONDS)
            self._sent_at, self._idle_at = now, max(self._idle_at, now + max(patience, _IDLE_AFTER_SECONDS))
        if counts.seconds > self._window + _LATE_SECONDS or now > self._idle_at:
            self._judge.forget()
            self._report(self._judge.answer(self._directive.guidance))
        else:
            self._report(self._judge.step(counts, self._directive.guidance))

    def _on_directive(self, host: str, payload: bytes) -> None:
        """Answers at once, because the leader may be waiting for the answer to mark a NIC."""
        replica = self._agent.replica
        if replica is None or host != replica.leader:
            return
        try:
            directive = msgspec.msgpack.decode(payload, type=Directive)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"invalid directive: {error}") from None
        if directive.session != self._directive.session:
            self._judge = HostJudge(self._judge.rates)
        self._directive = directive
        self._report(self._judge.answer(directive.guidance))

    def _report(self, verdict: Verdict) -> None:
        agent, now = self._agent, time.monotonic()
        probes: Any = tuple((*row, *agent.prober.others(row[0], row[1])) for row in agent.prober.rows())
        report = Report(self._directive.session, self._inventory[1], verdict, probes)
        leader = None if agent.replica is None else agent.replica.leader
        if (report, leader) != self._reported[0] or now > self._reported[1] + _REPORT_AGAIN_SECONDS:
            self._reported = (report, leader), now
            if (report.inventory, leader) != self._introduced[0] or now > self._introduced[1] + INVENTORY_SECONDS:
                self._introduced = (report.inventory, leader), now
                report = msgspec.structs.replace(report, memory=self._memory)
            else:
                report = msgspec.structs.replace(report, inventory="")
            agent.exchange.publish(msgspec.msgpack.encode(report))
            agent.exchange.send(leader)

    # --- On the leader.

    def _lead(self, now: float, hosts: tuple[str, ...]) -> None:
        agent = self._agent
        if self._leader is None or self._leader.hosts != hosts:
            self._leader = Leader(hosts, self._publisher.published, secrets.randbits(48), self._directive)
        leader = self._leader
        changed = leader.step(now, agent.exchange.take(), agent.recorder.relieved)
        if leader.monitor is None:
            return
        if not leader.is_idle:
            self._idle_at = max(self._idle_at, now + _IDLE_AFTER_SECONDS)
        self._publisher.update(leader.monitor, leader.cluster, changed)
        is_new = leader.directive is not self._directed[0]
        if is_new or (leader.outdated and now > self._directed[1] + _DIRECT_AGAIN_SECONDS):
            self._directed = leader.directive, now
            agent.exchange.direct(hosts if is_new else leader.outdated, msgspec.msgpack.encode(leader.directive))
        for flow, request in leader.wanted_probes().items():
            if agent.prober.ask(request):
                leader.probe_begun(flow, request)
