"""The agent's state of local jobs. It turns iterations, flows and levels into reports and marks, without I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import islice

from leveller.core.marking import Marking
from leveller.core.model import FiveTuple
from leveller.core.owners import Claim
from leveller.core.pace import DISCARD, Pace
from leveller.core.rate import Progress
from leveller.wire import LONGEST, LONGEST_REASON, MOST_FLOWS, FlowReport, JobReport, Levels, Report

__all__ = ["AgentJobs", "JobFacts", "fair_limit"]

#: The bytes of a report that flows may use, and the size of a flow without its addresses and links.
_FLOWS_BYTES = LONGEST * 3 // 4
_FLOW_BYTES = 24


def fair_limit(wanted: Iterable[int], room: int) -> int:
    """Returns the per-user limit with which all fit into `room`. Only the largest demands are cut."""
    amounts = sorted(wanted)
    for served, amount in enumerate(amounts):
        if amount > (share := room // (len(amounts) - served)):
            return share
        room -= amount
    return amounts[-1] if amounts else 0


@dataclass(frozen=True)
class JobFacts:
    """What the jobs file says of a job."""

    weight: float = 1.0
    gpus: int = 1
    compute: float | None = None
    communicate: float | None = None
    ideal: float | None = None


@dataclass
class _Job:
    facts: JobFacts
    progress: Progress
    profiled: bool = False
    rivals: int = 0
    pace: Pace | None = None
    unrecorded: int = 0  # the steps up to `pace.time`: lines of a log that are read together are one stride

    def record(self) -> Progress:
        """Returns the progress with all steps."""
        if self.unrecorded and self.pace is not None:
            self.progress.record(self.unrecorded, self.pace.time)
            self.unrecorded = 0
        return self.progress


class AgentJobs:
    """The jobs of one host.

    R counts from the first iteration seen. The ideal time is measured while the controller says that the job is first;
    one from the jobs file holds until then. See `Progress` for `window`.
    """

    def __init__(
        self, facts: Mapping[str, JobFacts], marking: Marking, fallback: float, window: float | None = None
    ) -> None:
        self._facts = facts
        self._marking = marking
        self._fallback = fallback
        self._window = window
        self._jobs: dict[str, _Job] = {}
        self._flows: dict[str, dict[FiveTuple, tuple[str, ...]]] = {}
        self._number = 0
        self._about: dict[str, tuple[Claim, str]] = {}
        self._earlier: dict[int, list[FiveTuple]] = {}
        self.ranked: dict[FiveTuple, int] = {}
        self.count = 1
        self.quiet: dict[str, float] = {}  # as of JobReport
        self.stalled: dict[str, bool] = {}
        self.control: set[FiveTuple] = set()  # flows of short messages
        self._alone_since: float | None = None

    @property
    def marks(self) -> dict[FiveTuple, int]:
        """The DSCP that each flow is to have, by its level in `ranked`, of `count`.

        Control flows get the highest. A job whose barrier starves has no data in the network, and would seem to pause.
        """
        levels = self.ranked | dict.fromkeys(self.control & self.ranked.keys(), self.count - 1)
        return {flow: self._marking.dscp(level, self.count) for flow, level in levels.items()}

    @property
    def profiling(self) -> bool:
        """Whether the ideal time of a job is being measured."""
        return any(job.profiled for job in self._jobs.values())

    def iteration(self, job: str, step: int, time: float) -> None:
        """Records that iteration `step` of a job is complete. A jump is not counted, and DISCARD restarts the job."""
        if step == DISCARD:
            self._jobs.pop(job, None)
            self._job(job)
            return
        known = self._job(job)
        self.quiet.pop(job, None)  # the last scan was of the step before
        if known.pace is not None and time != known.pace.time:
            known.record()
        if known.pace is not None and known.pace.began_with_jump(step, time):
            _begin(known, known.pace.step, known.pace.time)
        if known.pace is None:
            _begin(known, step, time)
        else:
            known.unrecorded += known.pace.advance(step, time)

    def flows(self, now: Mapping[str, Mapping[FiveTuple, tuple[str, ...]]]) -> bool:
        """Replaces the jobs' flows and paths. Returns whether any were added or removed."""
        before, self._flows = self._flows, _fitting(now)
        for job in self._jobs.keys() - now.keys():
            del self._jobs[job]
        for job in now:
            self._job(job)
        alive = {flow for flows in self._flows.values() for flow in flows}
        self.ranked = {flow: level for flow, level in self.ranked.items() if flow in alive}
        return before != self._flows

    def flows_of(self, job: str) -> Collection[FiveTuple]:
        """Returns the flows that a job's processes hold."""
        return self._flows.get(job, {}).keys()

    def describe(self, about: Mapping[str, tuple[Claim, str]]) -> None:
        """Records each job's owner, and why none of its iterations is counted (empty if some are)."""
        self._about = dict(about)

    def report(self, round: int, now: float) -> Report:
        """Returns what to tell the controller."""
        self._number += 1
        jobs = [self._report_of(job, now) for job in sorted(self._flows)]
        self._earlier[self._number] = [flow for job in sorted(self._flows) for flow in self._flows[job]]
        for old in [number for number in self._earlier if number <= self._number - 64]:
            del self._earlier[old]
        return Report(self._number, round, jobs)

    def levels(self, levels: Levels, now: float) -> bool:
        """Applies the controller's levels. Returns whether they match one of our reports."""
        self._alone_since = None
        flows = self._earlier.get(levels.number)
        if flows is None or len(flows) != len(levels.levels):
            return False
        alive = {flow for each in self._flows.values() for flow in each}
        # The controller may have more levels than we have marks: the lowest ones then share one.
        self.count = min(levels.count, self._marking.levels)
        self.ranked = {
            flow: max(0, level - (levels.count - self.count))
            for flow, level in zip(flows, levels.levels, strict=True)
            if flow in alive
        }
        self._take_standing(levels, now)
        return True

    def alone(self, now: float) -> bool:
        """Records that the controller is unreachable.

        Returns whether the timeout for removing the marks has expired.
        """
        if self._alone_since is None:
            self._alone_since = now
            for job in self._jobs.values():
                job.record().set_first(now, is_first=False)  # nobody would tell it of a new job
                job.progress.set_quiet(now, 0.0)
        if now - self._alone_since < self._fallback or not self.ranked:
            return False
        self.ranked = {}
        return True

    def _job(self, name: str) -> _Job:
        if name not in self._jobs:
            facts = self._facts.get(name, JobFacts())
            self._jobs[name] = _Job(facts, Progress(facts.ideal, self._window))
        return self._jobs[name]

    def _take_standing(self, levels: Levels, now: float) -> None:
        profiled, first, quiet = set(levels.profiling), set(levels.first), set(levels.quiet)
        for name, job in self._jobs.items():
            job.profiled = name in profiled
            job.record().set_first(now, is_first=name in first)
            job.progress.set_quiet(now, self.quiet.get(name, 0.0) if name in quiet else 0.0)
            if (rivals := levels.rivals.get(name, 0)) > job.rivals:
                job.progress.meet_new_job()
            job.rivals = rivals
            if levels.suspended:
                job.progress.forget()

    def _report_of(self, name: str, now: float) -> JobReport:
        job, facts = self._jobs[name], self._jobs[name].facts
        flows = [
            FlowReport(flow.protocol, flow.source, flow.source_port, flow.destination, flow.destination_port, path)
            for flow, path in self._flows[name].items()
        ]
        claim, problem = self._about.get(name, (Claim(name, ""), ""))
        rate = job.record().rate(now)
        # The controller estimates a missing rate from the elapsed time, which would hide a hang behind its past.
        has_lost_rate = rate is None and job.progress.ideal.value is not None
        return JobReport(
            name,
            completed=job.progress.completed,
            elapsed=max(0.0, now - job.progress.started) if job.pace is not None and not has_lost_rate else 0.0,
            ideal=job.progress.ideal.value,
            measured=job.progress.ideal.measured,
            rate=rate,
            weight=facts.weight,
            gpus=facts.gpus,
            compute=facts.compute,
            communicate=facts.communicate,
            flows=flows,
            user=claim.user,
            claimed=claim.name if claim.name != name else None,
            problem=problem[:LONGEST_REASON],
            due=job.progress.ideal.is_due,
            overdue=job.progress.is_overdue(now),
            quiet=self.quiet.get(name, 0.0),
            default_window=self._window is None,
            stalled=self.stalled.get(name, False),
        )


def _begin(job: _Job, step: int, time: float) -> None:
    job.pace, job.unrecorded = Pace(step, time), 0
    job.progress.begin(time)


def _fitting(jobs: Mapping[str, Mapping[FiveTuple, tuple[str, ...]]]) -> dict[str, dict[FiveTuple, tuple[str, ...]]]:
    """The flows that fit into a report. The controller refuses a longer one, and with it all jobs of the host."""
    sizes = (
        _FLOW_BYTES + len(flow.source) + len(flow.destination) + sum(len(link.encode()) + 3 for link in path)
        for flows in jobs.values()
        for flow, path in flows.items()
    )
    limit = fair_limit(map(len, jobs.values()), min(MOST_FLOWS, _FLOWS_BYTES // max(sizes, default=1)))
    return {job: dict(islice(flows.items(), limit)) for job, flows in jobs.items()}
