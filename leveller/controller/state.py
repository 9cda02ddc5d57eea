"""The controller's state and decisions. It turns reports and disconnections into levels, without I/O.

No state has to persist. Agents count iterations and keep ideal times themselves, so a restarted controller learns
everything from the next reports. Until then, agents keep their levels.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from leveller.core.hysteresis import MARGIN, discounted, leaders_of
from leveller.core.lazy import period_for
from leveller.core.levels import order_of
from leveller.core.model import ClusterView, FiveTuple, Flow, JobView, LevelPolicy, Levels
from leveller.core.owners import Claim, JobNames
from leveller.core.profiling import Profiler
from leveller.core.rate import PAUSE
from leveller.core.rivals import first_jobs, rivals_of, turns
from leveller.wire import FlowReport, JobReport, Marked, Report
from leveller.wire import Levels as LevelsMessage

__all__ = ["ControllerState", "Host", "flow_of"]

#: Unchanged levels are repeated this seldom, since an agent marks all its flows again.
_REPEAT_SECONDS = 1.0
#: A suspension ends by itself, in case its command has died.
_SUSPENDED_SECONDS = 10.0
_UNKNOWN_RATE = "its rate is not known, so it stands in the middle between its turns at the top"


def flow_of(report: FlowReport) -> FiveTuple:
    """Returns a flow's name."""
    return FiveTuple(report.protocol, report.source, report.source_port, report.destination, report.destination_port)


@dataclass
class Host:
    """An agent and its last report, with cluster-wide job names. `local_names` maps them to the agent's names."""

    report: Report | None = None
    heard: float = 0.0
    marked: Marked = field(default_factory=lambda: Marked(0, 0))
    pushed: LevelsMessage | None = None
    pushed_at: float = -math.inf
    local_names: dict[str, str] = field(default_factory=dict)


class ControllerState:
    """Merges what agents report, and gives levels by a policy.

    A job's progress comes from the host that counted the most iterations, and its flows from all hosts. Processes of
    different users are different jobs, even if they claim the same name.
    """

    def __init__(self, policy: LevelPolicy, profiler: Profiler | None = None) -> None:
        self._policy = policy
        self._profiler = profiler
        self.hosts: dict[str, Host] = {}
        self.rounds = 0
        self._names = JobNames()
        self._problems: dict[str, str] = {}
        self._rivals: dict[str, set[str]] = {}
        self._completed: dict[str, int] = {}
        self._suspended_until, self._is_suspended = -math.inf, False
        self._urgent: dict[str, str] = {}
        self._leaders: set[str] = set()
        self._raised_at: dict[str, int] = {}  # of the jobs at the top: their iterations when they got there
        self._view = ClusterView(0.0, {}, [])
        self._levels = Levels(1, {})

    @property
    def policy(self) -> str:
        """The policy's name."""
        return self._policy.name

    @property
    def period(self) -> float:
        """The seconds between rankings that suit the jobs."""
        return period_for(self._view)

    def join(self, host: str, now: float) -> None:
        """An agent connected; it replaces an earlier connection of its host."""
        self.hosts[host] = Host(heard=now)

    def gone(self, host: str) -> None:
        """Drops the reports of a disconnected agent."""
        self.hosts.pop(host, None)

    def report(self, host: str, report: Report, now: float) -> bool:
        """Stores a report. Returns whether the set of flows or jobs changed."""
        before = self.hosts[host].report
        local_names = [job.id for job in report.jobs]
        report = replace(report, jobs=[self._renamed(job) for job in report.jobs])
        self.hosts[host].local_names = {job.id: name for job, name in zip(report.jobs, local_names, strict=True)}
        self.hosts[host].report, self.hosts[host].heard = report, now
        if is_changed := before is None or _shape(before) != _shape(report):
            self.hosts[host].pushed = None
        return is_changed

    def _renamed(self, job: JobReport) -> JobReport:
        claim = _claim_of(job)
        # A job that its agent had to rename does not get the plain name here: the jobs file may reserve that.
        return replace(job, id=self._names.name_of(claim, job.id), claimed=claim.name)

    def marked(self, host: str, marked: Marked) -> None:
        """Takes note of what could be enforced."""
        self.hosts[host].marked = marked

    def suspend(self, now: float, *, is_suspended: bool) -> None:
        """Puts all flows on one level for the next few seconds, or ends that."""
        self._suspended_until = now + _SUSPENDED_SECONDS if is_suspended else -math.inf

    def rank(self, now: float) -> dict[str, LevelsMessage]:
        """Gives levels, and returns what is new for each host."""
        self.rounds += 1
        reports = [job for host in self.hosts.values() if host.report is not None for job in host.report.jobs]
        self._names.keep({_claim_of(job) for job in reports})
        merged = self._merge()
        counted = {job.id for job in reports if not job.problem}
        self._problems = {job.id: job.problem for job in reports if job.id not in counted}
        flows = [
            Flow(flow_of(flow), job.id, flow.path)
            for host in self.hosts.values()
            if host.report is not None
            for job in host.report.jobs
            for flow in job.flows
        ]
        if flows != self._view.flows:
            self._rivals = rivals_of(flows)
        rivals = self._rivals
        self._completed = {name: job.completed for name, job in merged.items()}
        self._is_suspended = now < self._suspended_until
        profiling = frozenset[str]() if self._is_suspended else self._profile(merged, rivals, now)
        jobs = {name: _view_of(report, name in profiling) for name, report in merged.items()}
        self._view = ClusterView(now, jobs, flows)
        self._urgent = self._urgent_jobs(merged, rivals, now)
        urgent = {name: dataclasses.replace(jobs[name], rate=0.0) for name in self._urgent}
        # A fixed window may be long, and a rival could then starve for long before its rate has fallen by the margin.
        recent = {name: job for name, job in jobs.items() if merged[name].default_window}
        leaders = leaders_of(recent, rivals, self._leaders)
        ranked = ClusterView(now, discounted(jobs, leaders) | urgent, flows)
        levels = Levels(1, {}) if self._is_suspended else self._policy.levels(ranked)
        if levels is not self._levels:  # between its rankings, a lazy policy has not looked at the rates
            self._levels, self._leaders = levels, leaders
        first = self._without_stalled(self._first(rivals), reports)
        return self._news(profiling, first, rivals, _quiet_jobs(reports, merged))

    def _urgent_jobs(self, jobs: Mapping[str, JobReport], rivals: Mapping[str, set[str]], now: float) -> dict[str, str]:
        """Returns the jobs that go first whatever their rates, each with the reason."""
        urgent, has_turn = {}, turns(rivals, now)
        for name in rivals:
            if self._view.jobs[name].rate is None:
                if name in has_turn:
                    urgent[name] = "its rate is not known, and it has its turn at the top"
            elif jobs[name].overdue and self._profiler is not None:
                urgent[name] = "its step is overdue, so it goes first until that ends or proves to be a pause"
        return urgent

    def _first(self, rivals: Mapping[str, set[str]]) -> set[str]:
        """Returns the jobs whose steps show their ideal time. A level that no packet carries does not count."""
        if self._profiler is None:
            return set()
        refused = {flow_of(each.flow) for host in self.hosts.values() for each in host.marked.some}
        unmarked = {flow.job for flow in self._view.flows if flow.id in refused and rivals[flow.job]}
        without_flows = self._view.jobs.keys() - rivals.keys()
        return without_flows | (first_jobs(self._view.flows, self._levels) - unmarked)

    def _without_stalled(self, first: set[str], reports: Collection[JobReport]) -> set[str]:
        """Packets keep the mark that they left with, so a job that has just been raised may still wait for them.

        Later stalls are not other jobs' doing. They must not keep a job on a lossy link from being measured.
        """
        completed = self._completed
        self._raised_at = {name: self._raised_at.get(name, completed[name]) for name in first if self._rivals.get(name)}
        return first - {job.id for job in reports if job.stalled and completed[job.id] == self._raised_at.get(job.id)}

    def _news(
        self, profiling: Collection[str], first: Collection[str], rivals: Mapping[str, set[str]], quiet: Collection[str]
    ) -> dict[str, LevelsMessage]:
        news = {}
        for name, host in self.hosts.items():
            if host.report is None:
                continue
            message = LevelsMessage(
                host.report.number,
                self._levels.count,
                [self._levels.of.get(flow_of(flow), 0) for job in host.report.jobs for flow in job.flows],
                [local for job, local in host.local_names.items() if job in profiling],
                [local for job, local in host.local_names.items() if job in first],
                {local: len(rivals[job]) for job, local in host.local_names.items() if rivals.get(job)},
                self._is_suspended,
                [local for job, local in host.local_names.items() if job in quiet],
            )
            is_recent = host.pushed is not None and self._view.now < host.pushed_at + _REPEAT_SECONDS
            if host.pushed is None or host.pushed != (
                replace(message, number=host.pushed.number) if is_recent else message
            ):
                host.pushed = news[name] = message
                host.pushed_at = self._view.now
        return news

    def _merge(self) -> dict[str, JobReport]:
        """Returns one report per job: that of the host with the highest count, with the best-measured ideal time."""
        merged: dict[str, JobReport] = {}
        ideals: dict[str, JobReport] = {}
        for host in self.hosts.values():
            for job in host.report.jobs if host.report is not None else ():
                if job.id not in merged or job.completed > merged[job.id].completed:
                    merged[job.id] = job
                if job.ideal is not None and (job.id not in ideals or job.measured > ideals[job.id].measured):
                    ideals[job.id] = job
        return {
            name: _with_ideal(job, ideals[name]) if job.ideal is None and name in ideals else job
            for name, job in merged.items()
        }

    def _profile(self, jobs: Mapping[str, JobReport], rivals: Mapping[str, set[str]], now: float) -> frozenset[str]:
        if self._profiler is None:
            return frozenset()
        # Only a job that reports iterations can be profiled.
        counted = {name: job.completed for name, job in jobs.items() if job.completed > 0}
        measured = {name for name, job in jobs.items() if job.ideal is not None}
        asking = {name for name, job in jobs.items() if job.due}
        return self._profiler.update(now, counted, measured, rivals, asking)

    # --- for people

    def status(self, now: float) -> dict[str, object]:
        """Returns what `leveller status` shows."""
        levels: dict[str, list[int]] = {name: [] for name in self._view.jobs}
        for flow in self._view.flows:
            levels[flow.job].append(self._levels.of.get(flow.id, 0))
        on_hosts: dict[str, list[str]] = {name: [] for name in self._view.jobs}
        for host, at in sorted(self.hosts.items()):
            for report in at.report.jobs if at.report is not None else ():
                on_hosts.setdefault(report.id, []).append(host)
        jobs = []
        for name, job in sorted(self._view.jobs.items()):
            jobs.append(
                {
                    "job": name,
                    "rate": job.rate,
                    "ideal": job.ideal,
                    "weight": job.weight,
                    "completed": self._completed[name],
                    "rivals": len(self._rivals.get(name, ())),
                    "profiling": job.profiling,
                    "flows": len(levels[name]),
                    "levels": sorted(set(levels[name])),
                    "hosts": on_hosts[name],
                    "problem": self._problems.get(name, ""),
                }
            )
        hosts = [
            {"host": name, "heard": now - host.heard, "marked": host.marked.marked, "refused": host.marked.refused}
            for name, host in sorted(self.hosts.items())
        ]
        return {
            "policy": self.policy,
            "levels": self._levels.count,
            "rounds": self.rounds,
            "now": self._view.now,
            "suspended": self._is_suspended,
            "jobs": jobs,
            "hosts": hosts,
        }

    def explain(self, job: str) -> dict[str, object]:
        """Returns why a job has its levels. KeyError: there is no such job."""
        view = self._view.jobs[job]
        mine = [flow for flow in self._view.flows if flow.job == job]
        flows = []
        for flow in mine:
            met = {
                other.job: max(self._levels.of.get(other.id, 0), 0)
                for other in self._view.flows
                if other.job != job and set(flow.path or ("?",)) & set(other.path or ("?",))
            }
            flows.append(
                {
                    "flow": _text(flow.id),
                    "path": list(flow.path),
                    "level": self._levels.of.get(flow.id, 0),
                    "meets": dict(sorted(met.items())),
                }
            )
        refused = [
            {"host": host, "flow": _text(flow_of(each.flow)), "requested": each.requested, "reason": each.reason}
            for host, at in sorted(self.hosts.items())
            for each in at.marked.some
            if flow_of(each.flow) in {flow.id for flow in mine}
        ]
        return {
            "job": job,
            "rate": view.rate,
            "ideal": view.ideal,
            "profiling": view.profiling,
            "why": self._why(view, {name for flow in flows for name in flow["meets"]}),  # type: ignore[attr-defined]
            "problem": self._problems.get(job, ""),
            "flows": flows,
            "refused": refused,
        }

    def _why(self, job: JobView, met: set[str]) -> str:
        if self._is_suspended:
            return "leveller compare has turned all levels off for a while"
        if job.profiling:
            return "it runs alone at the top for its ideal iteration time to be measured"
        if not met:
            return "it contends with no other job, so its level does not matter"
        if job.id in self._urgent and self.policy == "lowest-rate-first":
            return self._urgent[job.id]
        order = order_of(self._view)
        behind = met.intersection(order[: order.index(job.id)])
        own = _UNKNOWN_RATE if job.rate is None else f"its rate is {job.rate:.3f}"
        if self.policy != "lowest-rate-first":
            return f"{own}; the policy is {self.policy}"
        kept = self._leaders & first_jobs(self._view.flows, self._levels)
        margin = f"since the first job's rate counts as {100 * MARGIN:g} % lower while its links are not congested"
        if job.id in kept and behind:
            return f"{own}; it stays first, {margin}"
        why = f"{own}; jobs that are further behind go first: {len(behind)} of the {len(met)} on its links"
        if faster := ", ".join(sorted(met & kept - behind)):
            why += f"; {faster} is ahead but stays first, {margin}"
        return why


def _claim_of(job: JobReport) -> Claim:
    return Claim(job.claimed or job.id, job.user)


def _quiet_jobs(reports: Collection[JobReport], merged: Mapping[str, JobReport]) -> set[str]:
    """A host is also quiet while it waits for other hosts' packets, so all hosts with flows must agree."""
    with_flows = [job for job in reports if job.flows]
    active = {job.id for job in with_flows if job.quiet <= PAUSE * (merged[job.id].ideal or math.inf)}
    return {job.id for job in with_flows} - active


def _shape(report: Report) -> list[tuple[str, list[FlowReport]]]:
    return [(job.id, job.flows) for job in report.jobs]


def _with_ideal(job: JobReport, measured: JobReport) -> JobReport:
    return replace(job, ideal=measured.ideal, measured=measured.measured, rate=None)


def _view_of(job: JobReport, profiling: bool) -> JobView:
    rate = job.rate
    if rate is None and job.ideal is not None and job.elapsed > 0 and job.completed > 0:
        rate = job.completed * job.ideal / job.elapsed
    return JobView(job.id, rate, job.weight, job.ideal, job.compute, job.communicate, job.gpus, profiling)


def _text(flow: object) -> str:
    if isinstance(flow, FiveTuple):
        return f"{flow.protocol} {flow.source}:{flow.source_port} > {flow.destination}:{flow.destination_port}"
    return str(flow)
