"""The agent's loops: find jobs, read their logs, talk to the controller, mark flows. jobs.py makes the decisions."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from leveller.agent.config import Config
from leveller.agent.jobs import AgentJobs, fair_limit
from leveller.agent.logs import JobLogs
from leveller.agent.peers import Peers
from leveller.channel import Channel, Refused, connect
from leveller.core.marking import Marking
from leveller.core.model import FiveTuple
from leveller.core.owners import LONGEST_NAME, Claim, JobNames
from leveller.core.pace import DISCARD
from leveller.enforce.effective import Effective, Enforcer
from leveller.jobs.activity import Activity
from leveller.jobs.outputs import OutputFinder
from leveller.jobs.pairs import QueuePairs
from leveller.jobs.processes import JobProcesses
from leveller.jobs.sockets import connections, connections_of
from leveller.jobs.theseus import TheseusJobs
from leveller.probe.topology import Paths
from leveller.wire import LONGEST_REASON, MOST_JOBS, SILENCE, VERSION, Ask, FlowReport, Hello, Levels, Marked, Refusal

__all__ = ["Agent", "AgentOptions"]

_log = logging.getLogger("leveller.agent")
_READ_SECONDS = 0.05
#: An ideal time is based on a few iterations, so their ends must be timed more precisely.
_READ_SECONDS_PROFILING = 0.01
_LONGEST_RETRY = 5.0
_GATHER_SECONDS = 0.1
_MAX_REFUSALS = 32
#: The agent warns about a job that has shown no iteration after this many seconds.
_STARTUP_SECONDS = 30.0


@dataclass(frozen=True)
class AgentOptions:
    """The options of an agent.

    host: this host's name
    controller: the controller's address
    scan: seconds between scans for jobs and their flows
    fallback: seconds without a controller after which marks are removed
    window: the window of R, as of `Progress`
    tell: whether processes on Theseus receive their levels and mark their own connections
    peers: the port that all agents use for each other; None disables marking of RDMA queue pairs
    """

    host: str
    controller: tuple[str, int]
    scan: float = 0.5
    fallback: float = 300.0
    window: float | None = None
    tell: bool = True
    peers: int | None = None


class Agent:
    """One host's agent. `run` continues until it is cancelled; `close` then removes the marks."""

    def __init__(
        self,
        options: AgentOptions,
        secret: bytes,
        config: Config,
        paths: Paths | None,
        enforcer: Enforcer,
        marking: Marking | None = None,
    ) -> None:
        self._options = options
        self._secret = secret
        self._config = config
        self._paths = paths
        self._enforcer = enforcer
        self._processes = JobProcesses(config.rules())
        self.jobs = AgentJobs(config.facts(), marking or Marking(), options.fallback, options.window)
        self._names = JobNames(config.users())
        self._activity = Activity()
        self._job_of: dict[int, str] = {}
        self._logs: dict[str, JobLogs] = {}
        self._found_at: dict[str, float] = {}
        self._warned: set[str] = set()
        self._channel: Channel | None = None
        self._heard = 0.0
        self._retry = 0.1
        self._peers = None if options.peers is None else Peers(options.peers, secret)
        self._pairs = QueuePairs(self._pair_changed, self._peers.tell if self._peers is not None else lambda *_: None)
        self._said = TheseusJobs(self._step, self._pairs)
        self._telling = False
        self._stepping: set[str] = set()
        self._steps: dict[str, int] = {}
        self._early_steps: dict[int, tuple[int, float]] = {}

    async def run(self) -> None:
        """Runs all loops until one fails. Raises OSError if another agent runs in this network namespace."""
        await self._said.listen()
        if self._peers is not None:
            await self._peers.listen(self._pairs)
        loops = [asyncio.ensure_future(each) for each in (self._look(), self._read(), self._talk())]
        try:
            await asyncio.gather(*loops)
        finally:
            for each in loops:
                each.cancel()
            await asyncio.gather(*loops, return_exceptions=True)

    def close(self) -> None:
        """Removes the marks and closes all connections."""
        self._enforcer.close()
        self._said.close()
        if self._peers is not None:
            self._peers.close()
        for logs in self._logs.values():
            logs.close()
        if self._channel is not None:
            self._channel.close()

    async def _look(self) -> None:
        while True:
            if self.look() | self._said.news():
                self._enforce()
                if self._channel is not None:
                    self._say(self._channel, 0)
            await asyncio.sleep(self._options.scan)

    def look(self) -> bool:
        """Scans once for jobs, flows and logs. Returns whether the flows or their kinds changed."""
        found = self._find_jobs()
        self._names.keep(found.keys())
        claims = {self._names.name_of(claim): claim for claim in found}
        self._job_of = {pid: job for job, claim in claims.items() for pid in found[claim]}
        try:
            known = connections() if found else []
        except OSError as error:
            _log.warning("connections cannot be listed: %s", error)
            known = []
        self._activity.update(time.monotonic(), known)
        flows: dict[str, dict[FiveTuple, tuple[str, ...]]] = {}
        quiet: dict[str, float] = {}
        stalled: dict[str, bool] = {}
        control: set[FiveTuple] = set()
        outputs = OutputFinder()
        for job, claim in claims.items():
            pids = found[claim]
            over_tcp = connections_of(pids, known)
            over_rdma = self._pairs.flows_of(pids) | self._said.rdma_flows_of(pids)
            of_calls = self._said.marked_flows_of(pids)
            quiet[job] = 0.0 if over_rdma else self._activity.quiet_seconds(over_tcp, of_calls)
            stalled[job] = self._activity.is_stalled(over_tcp, of_calls)
            control |= self._activity.control_flows(over_tcp)
            mine = [*(each.flow for each in over_tcp), *over_rdma]
            flows[job] = {flow: self._paths.path_of(flow) if self._paths else () for flow in sorted(mine)}
            if (logs := self._logs_of(job)).named is None:
                logs.follow({} if job in self._stepping else outputs.files_of(found[claim]))
        self._forget_all_but(claims.keys())
        changed = self.jobs.flows(flows) or control != self.jobs.control
        self.jobs.quiet, self.jobs.stalled, self.jobs.control = quiet, stalled, control
        early, self._early_steps = self._early_steps, {}
        for pid in early.keys() & self._job_of.keys():
            self._step(pid, *early[pid])
        self._describe(claims)
        return changed

    def _find_jobs(self) -> dict[Claim, list[int]]:
        """Returns the pids of each job, oldest job first. If a report cannot hold all, the largest users lose jobs."""
        found: dict[Claim, list[int]] = {}
        for name, processes in self._processes.scan().items():
            for each in processes:
                found.setdefault(Claim(name, each.user), []).append(each.pid)
        scanned = {pid for pids in found.values() for pid in pids}
        for pid, claim in self._said.processes.items():
            if pid not in scanned:
                found.setdefault(claim, []).append(pid)
        of_user: dict[str, list[Claim]] = {}
        for claim in found:
            of_user.setdefault(claim.user, []).append(claim)
        limit = fair_limit(map(len, of_user.values()), MOST_JOBS)
        for user, claims in of_user.items():
            for claim in claims[limit:]:
                self._warn_once(f"user {user} has more jobs than a host can report: the newest are left out")
                del found[claim]
        return found

    def _logs_of(self, job: str) -> JobLogs:
        if job not in self._logs:
            entry = self._config.jobs.get(job)
            named = Path(entry.log) if entry is not None and entry.log is not None else None
            self._logs[job] = JobLogs(named, entry.format if entry is not None else "auto")
            self._found_at[job] = time.monotonic()
        return self._logs[job]

    def _forget_all_but(self, jobs: Collection[str]) -> None:
        for job in self._logs.keys() - jobs:
            self._logs.pop(job).close()
            self._stepping.discard(job)
            del self._found_at[job]
        for job in self._steps.keys() - {self._job_of.get(pid) for pid in self._said.processes}:
            del self._steps[job]  # the job's next reporter starts a new count

    def _describe(self, claims: Mapping[str, Claim]) -> None:
        """Reports why a job is not counted as expected: to the controller, and once to the log."""
        about = {
            job: (claim, "" if job in self._stepping else self._logs[job].problem) for job, claim in claims.items()
        }
        self.jobs.describe(about)
        for job, (claim, problem) in about.items():
            if job != claim.name:
                self._warn_once(f"the name {claim.name} is another user's: the job of {claim.user} is called {job}")
            if problem and time.monotonic() - self._found_at[job] > _STARTUP_SECONDS:
                self._warn_once(f"job {job} has no rate from this host: {problem}")
        for name in self._processes.invalid:
            rule = f"a name has at most {LONGEST_NAME} characters, and no control characters"
            self._warn_once(f"processes with LEVELLER_JOB={name[:LONGEST_NAME]!r} are left out: {rule}")

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            if len(self._warned) > 4 * MOST_JOBS:
                self._warned.clear()
            self._warned.add(text)
            _log.warning("%s", text)

    async def _read(self) -> None:
        while True:
            now = time.monotonic()
            for job in list(self._logs):
                self._read_logs(job, time.monotonic())
                await asyncio.sleep(0)  # jobs that flood their logs must not keep the controller waiting
            if self._channel is not None and now - self._heard > SILENCE:
                self._channel.drop()  # its reader will see end of file
            if self._channel is None and self.jobs.alone(now):
                _log.warning("no controller for %g s: removing the marks", self._options.fallback)
                self._enforce()
            await asyncio.sleep(_READ_SECONDS_PROFILING if self.jobs.profiling else _READ_SECONDS)

    def read(self, now: float) -> None:
        """Reads the new lines of all logs."""
        for job in self._logs:
            self._read_logs(job, now)

    def _read_logs(self, job: str, now: float) -> None:
        for each in self._logs[job].poll(now) if job in self._logs else ():
            if job not in self._stepping:
                self.jobs.iteration(job, each.step, each.time)

    def _step(self, pid: int, step: int, seconds: float) -> None:
        """Records a step that a process reports, which takes precedence over its log.

        The first rank to report it counts. Step 0 withdraws the reports, as when the optimizer enters a CUDA graph.
        """
        job = self._job_of.get(pid)
        if job is None:  # the next scan finds the process's job
            if step == 0:
                self._early_steps.pop(pid, None)
            else:
                self._early_steps.setdefault(pid, (step, seconds))
            return
        if step == 0:
            if job in self._stepping:
                self._stepping.discard(job)
                self._steps.pop(job, None)
                self.jobs.iteration(job, DISCARD, seconds)
            return
        if job not in self._stepping:
            self._stepping.add(job)
            self.jobs.iteration(job, DISCARD, seconds)  # its log may use other numbers
        if step > self._steps.get(job, 0):
            self._steps[job] = step
            self.jobs.iteration(job, step, seconds)

    async def _talk(self) -> None:
        while True:
            try:
                channel = await connect(*self._options.controller, self._secret)
            except (OSError, Refused) as error:
                _log.info("no controller yet, so the agent tries again: %s", error)
                await asyncio.sleep(self._retry)
                self._retry = min(_LONGEST_RETRY, 2 * self._retry)
                continue
            self._retry = 0.1
            try:
                channel.send(Hello(VERSION, self._options.host))
                self._channel, self._heard = channel, time.monotonic()
                await self._serve(channel)
            except (OSError, Refused, asyncio.IncompleteReadError) as error:
                _log.info("the controller is gone: %s", error)
            finally:
                self._channel = None
                channel.drop()
            await asyncio.sleep(self._retry)

    async def _serve(self, channel: Channel) -> None:
        while True:
            message = await channel.receive()
            self._heard = time.monotonic()
            if isinstance(message, Ask):
                self._say(channel, message.round)
            elif isinstance(message, Levels):
                if self.jobs.levels(message, self._heard):
                    channel.send(_told(self._enforce()))
            else:
                raise Refused("unexpected message from the controller")

    def _say(self, channel: Channel, round: int) -> None:
        with suppress(OSError, Refused):
            channel.send(self.jobs.report(round, time.monotonic()))

    def _enforce(self) -> Mapping[FiveTuple, Effective]:
        """Sends levels to processes on Theseus, which mark their own connections.

        The kernel marks the other sockets.
        """
        marks, pairs = self.jobs.marks, self._pairs.flows if self._peers is not None else set()
        own = self._said.tell(self.jobs.ranked, self.jobs.count, self._flows_of) if self._options.tell else {}
        not_ours = pairs | own.keys()
        of_sockets = self._enforcer.apply({flow: dscp for flow, dscp in marks.items() if flow not in not_ours})
        of_pairs = self._pairs.apply({flow: dscp for flow, dscp in marks.items() if flow in pairs})
        of_own = {flow: Effective(marks[flow], None if why else marks[flow], why) for flow, why in own.items()}
        return {**of_sockets, **of_pairs, **of_own}

    def _flows_of(self, pid: int) -> Collection[FiveTuple]:
        return self.jobs.flows_of(self._job_of.get(pid, ""))

    def _pair_changed(self) -> None:
        """Handles a queue pair's completed or failed change. Concurrent changes are batched into one message."""
        if not self._telling:
            self._telling = True
            asyncio.get_running_loop().call_later(_GATHER_SECONDS, self._tell_marked)

    def _tell_marked(self) -> None:
        self._telling = False
        if self._channel is not None:
            with suppress(OSError, Refused):
                self._channel.send(_told(self._enforce()))


def _told(effective: Mapping[FiveTuple, Effective]) -> Marked:
    refused = [(flow, each) for flow, each in effective.items() if each.effective != each.requested]
    some = [
        Refusal(FlowReport(*flow), each.requested, each.effective, each.reason[:LONGEST_REASON])
        for flow, each in refused[:_MAX_REFUSALS]
    ]
    return Marked(len(effective) - len(refused), len(refused), some)
