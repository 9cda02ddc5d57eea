"""Takes a training job through faults, and notes what it does. It acts only on the testbed and the emulated GPUs."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks.rigs.steps import Program, Step
from benchmarks.rigs.training import Training, script_of
from benchmarks.scoreboard.board import COLUMNS, LONGEST_RECOVERY, NIC_RATE, RECOVERY, STACKS, WARM_UP, Row, Setup
from benchmarks.scoreboard.judge import Blame, Claims, Fault, Phase, steps_until_back
from theseus_py.diagnosis.job import ranks_text
from theseus_py.testbed.shape import Traffic

HOST = 1  # that has the faults
START_SECONDS = 300.0
_LONGEST_STEP = 30.0  # seconds
_TICK = 0.1  # seconds
_RECORD_LAG = 5.0  # seconds that a record may be behind the job
_IDLE_CORES = 0.15  # with fewer, the machine is saturated
_IDLE, _STEAL = (4, 5), (8,)  # columns of /proc/stat


class JobError(RuntimeError):
    """A job did not get through its healthy steps."""


class Load:
    """Measures shares of the time: in which all cores are busy, of the busiest thread, and that a hypervisor steals."""

    def __init__(self) -> None:
        self._began = self._last = time.monotonic()
        self._idle, self._saturated = self._seconds_in(_IDLE), 0.0
        self._stolen = self._seconds_in(_STEAL)
        self._threads = self._thread_ticks()

    @staticmethod
    def _thread_ticks() -> Counter[str]:
        ticks: Counter[str] = Counter()
        for process in filter(str.isdecimal, os.listdir("/proc")):
            with contextlib.suppress(OSError):  # it may end meanwhile
                for thread in Path("/proc", process, "task").iterdir():
                    ticks[thread.name] = sum(
                        map(int, (thread / "stat").read_bytes().rpartition(b")")[2].split()[11:13])
                    )
        return ticks

    @staticmethod
    def _seconds_in(columns: Sequence[int]) -> float:
        own = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        rows = map(str.split, Path("/proc/stat").read_text().splitlines())
        return sum(int(row[at]) for row in rows if row[0] in own for at in columns) / os.sysconf("SC_CLK_TCK")

    def sample(self) -> None:
        if (passed := time.monotonic() - self._last) >= _TICK:
            idle = self._seconds_in(_IDLE)
            self._saturated += passed if idle - self._idle < _IDLE_CORES * passed else 0
            self._last, self._idle = self._last + passed, idle

    def share(self) -> float:
        return self._saturated / max(self._last - self._began, _TICK)

    def stolen(self) -> float:
        seconds = self._seconds_in(_STEAL) - self._stolen
        return seconds / len(os.sched_getaffinity(0)) / (time.monotonic() - self._began)

    def busiest_thread(self) -> float:
        ticks = max((self._thread_ticks() - self._threads).values(), default=0)
        return ticks / os.sysconf("SC_CLK_TCK") / (time.monotonic() - self._began)


def used_nic(wire: Sequence[float]) -> int:
    """Chooses the NIC for faults from those of a healthy job, since a pipeline does not use them all."""
    return max(nic for nic, seconds in enumerate(wire) if seconds >= max(wire) / 2)


def advance(job: Training, program: Program, steps: int, patience: float, load: Load) -> str:
    """Waits for so many more steps, and `patience` seconds for each. Returns why they did not come, or nothing."""
    done = len(job.steps(program))
    for number in range(done, done + steps):
        deadline = time.monotonic() + patience
        while len(job.steps(program)) <= number:
            if not job.is_whole():
                return "crashes"
            if time.monotonic() > deadline:
                return "hangs"
            job.job.pump(_TICK)
            load.sample()
    return ""


def set_nic(job: Training, nic: int, fault: Fault) -> None:
    """Gives a NIC of HOST the speed and the link that the fault leaves it."""
    job.set_link(HOST, nic, up=not fault.link_down)
    job.bed.cap(HOST, nic, 1 if fault.link_down else fault.nic)


def bytes_since(job: Training, old: Sequence[Traffic]) -> list[int]:
    """Returns what each NIC of HOST has carried, in both directions."""
    both = zip(old, job.bed.bytes()[HOST], strict=True)
    return [now.sent + now.received - then.sent - then.received for then, now in both]


def shares_since(job: Training, old: Sequence[Traffic]) -> list[float]:
    """Returns for each NIC of HOST its part of that host's bytes, in both directions."""
    carried = bytes_since(job, old)
    return [each / (sum(carried) or 1) for each in carried]


class _Trial:
    def __init__(self, job: Training, row: Row, patience: float, healthy: Phase | None) -> None:
        self._job, self._program, self._patience = job, row.program, patience
        self._nic, self._load = used_nic(healthy.wire) if healthy else None, Load()
        self.earlier: list[str] = []
        self._healthy_share = healthy.nic_share if healthy else 0.0

    def advance(self, steps: int, patience: float) -> str:
        return advance(self._job, self._program, steps, patience, self._load)

    def _inflict(self, fault: Fault) -> None:
        if self._nic is not None:
            set_nic(self._job, self._nic, fault)
        self._job.slow_gpu(HOST, 0, fault.gpu)

    def _share_since(self, old: Sequence[Traffic]) -> float:
        return shares_since(self._job, old)[self._nic or 0]

    def phase(self, column: str, count: int) -> Phase:
        job, fault = self._job, COLUMNS[column].fault
        self._inflict(fault)
        began, before, self._load = time.time(), len(job.steps(self._program)), Load()
        old, waits = job.bed.bytes()[HOST], self._waits()
        failure = self.advance(count, self._patience)
        sent = (now.sent - then.sent for then, now in zip(old, job.bed.bytes()[HOST], strict=True))
        wire = [8 * each / NIC_RATE / count for each in sent]
        if self._nic is None:
            self._nic = used_nic(wire)
        made = Phase(
            job.steps(self._program),
            before,
            failure=failure,
            nic=f"{job.bed.shape.interfaces()[self._nic]} of host{HOST}",
            rank=HOST * job.ranks_per_host,
            wire=wire,
            nic_share=self._share_since(old),
            saturated=self._load.share(),
            busiest_thread=self._load.busiest_thread(),
            stolen=self._load.stolen(),
            memory=job.peak_memory(),
            launches=job.launches() if column == "healthy" else [],
            claims=self._claims(began, waits),
            earlier=list(self.earlier),
        )
        if fault != Fault():
            self._inflict(Fault())
            self.earlier.append(column)
        return made

    def recovered(self, phase: Phase, least: int, most: int) -> Phase:
        """Returns `phase` with the steps that follow it, until the NIC has its load again and counts as healthy."""
        failure, shares = "", list[float]()
        while not failure and len(shares) < most:
            if len(shares) >= least and self._is_back(shares) and not self._reports_a_slow_nic():
                break
            old = self._job.bed.bytes()[HOST]
            failure = self.advance(1, self._patience)
            shares.append(self._share_since(old))
        later = self._job.steps(self._program)[len(phase.steps) :]
        return replace(phase, later=later, later_shares=shares, failure=failure and f"{failure} after the fault")

    def ended(self, phase: Phase) -> Phase:
        """Ends the job unless it has failed, and returns its last phase with the final count of steps."""
        if phase.failure or phase.claims is None:
            return phase
        try:
            report = self._job.final_report(self._program)
        except AssertionError:
            return replace(phase, failure="fails at its end")
        return replace(
            phase, claims=replace(phase.claims, final_steps=(report.steps, len(self._job.steps(self._program))))
        )

    def _is_back(self, shares: Sequence[float]) -> bool:
        return steps_until_back(shares, self._healthy_share) is not None

    def avoids_a_nic(self, phase: Phase) -> bool:
        """Whether the job still takes a NIC for slow, by its traffic or by its report."""
        if len(phase.later_shares) == LONGEST_RECOVERY and not self._is_back(phase.later_shares):
            return True
        return self._reports_a_slow_nic()

    def _reports_a_slow_nic(self) -> bool:
        report = self._job.report()
        return report is not None and any(map(report.is_slow, report.faults))

    def _waits(self) -> Counter[int]:
        """Milliseconds by rank."""
        report = self._job.report()
        return Counter({rank: round(1e3 * seconds) for rank, _, seconds in report.waited_for} if report else {})

    def _claims(self, began: float, waits: Counter[int]) -> Claims | None:
        if (report := self._job.report()) is None:
            return None
        sampled = float(report.pace.end[-1]) if len(report.pace.end) else time.time()
        sampled = max(sampled, time.time() - _RECORD_LAG)  # or a report that has stopped counting would be right
        faults = [each for each in report.faults if each.begin >= began or report.is_slow(each)]
        return Claims(
            steps=report.steps if report.pace.counts_steps else 0,
            true_steps=sum(step.end <= sampled for step in self._job.steps(self._program)),
            blamed=[Blame(f"{each.nic or 'NICs'} of {each.host}", each.health, bool(each.healed)) for each in faults],
            waited_for=next((rank for rank, _ in (self._waits() - waits).most_common(1)), None),
            headline=report.headline(),
            others=[
                (found.kind, f"{found.nic} of {found.host}" if found.nic else ranks_text(found.ranks))
                for each in report.episodes
                if each.begin >= began and (found := each.finding).severity != "note"
            ],
            suspects=[[f"{nic} of {host}" for host, nic in e.suspects] for e in report.suspicions if e.time >= began],
        )


def bits_of_nccl(row: Row, setup: Setup, steps: int) -> list[Step]:
    """Returns the steps of a healthy job on NCCL alone. Speeds change no value, so it runs as fast as it can."""
    program = replace(row.program, steps=steps)
    with setup.hosts_for(program, None) as job:
        job.on_gpus(script_of(program), STACKS["nccl"])
        job.finish(START_SECONDS + steps * _LONGEST_STEP)
        return job.steps(program)


def measure(
    row: Row, columns: Sequence[str], stack: str, setup: Setup, patience: float, log: Path, healthy: Phase | None
) -> Iterator[tuple[str, Phase]]:
    """Yields a phase for each column. Raises JobError.

    They share a job until it fails or still avoids the NIC, which would hide the next fault from it.
    `healthy` is of NCCL alone, and chooses the NIC for the faults; if None, the job's own healthy traffic does.
    """
    left = [column for column in COLUMNS if column in columns]
    while left:
        with setup.hosts_for(row.program, NIC_RATE) as job:
            try:
                job.on_gpus(script_of(row.program), STACKS[stack], row.flops)
                for column, phase in _phases(_Trial(job, row, patience, healthy), left, stack != "nccl"):
                    times = " ".join(f"{seconds:.2f}" for seconds in phase.times)
                    print(f"{log.stem}, {column}: {times} {phase.failure}", file=sys.stderr)
                    if column in left:
                        left.remove(column)
                        yield column, phase
            finally:
                with log.open("a") as file:
                    print(job.said(len(job.lines)), file=file)


def _phases(trial: _Trial, columns: Sequence[str], theseus: bool) -> Iterator[tuple[str, Phase]]:
    if failure := trial.advance(WARM_UP, START_SECONDS):
        raise JobError(f"{failure} at its start")
    order = list(dict.fromkeys(["healthy", *columns]))
    for column in order:
        phase = trial.phase(column, COLUMNS[column].steps if theseus else COLUMNS[column].nccl_steps)
        if phase.failure and column == "healthy":
            if theseus:
                yield from ((each, replace(phase, failure=f"{phase.failure} while healthy")) for each in order)
            raise JobError(f"{phase.failure} without a fault")
        goes_on = not phase.failure and column != "healthy"
        if goes_on:
            most = LONGEST_RECOVERY if COLUMNS[column].fault.nic < 1 else RECOVERY
            phase = trial.recovered(phase, *((RECOVERY, most) if theseus else (1, 1)))
        is_last = bool(phase.failure) or column == order[-1] or (goes_on and trial.avoids_a_nic(phase))
        yield column, trial.ended(phase) if is_last else phase
        if is_last:
            return
