"""Takes many programs of one job through NIC faults, each only until the load has moved and come back."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from benchmarks.rigs.steps import Program, Step
from benchmarks.rigs.training import Training, script_of
from benchmarks.scoreboard.board import COLUMNS, OWN_KERNELS, ROWS, STACKS, Setup
from benchmarks.scoreboard.judge import Fault, healed_share, steps_until_back, steps_until_relieved
from benchmarks.scoreboard.measure import (
    HOST,
    START_SECONDS,
    JobError,
    Load,
    advance,
    bytes_since,
    set_nic,
    shares_since,
    used_nic,
)

# In bits per second. With eight ranks on a few cores, faster NICs wait for the emulator, and a half slows nothing.
RATE = 20e6
FAULTS = ("half", "tenth", "down")
LONGEST_RETURN = 30  # steps
_HEALTHY_STEPS = 2  # after the first
_LEAST_STEP_BYTES = 16 << 10
_UNTIL_STOPPED = 10_000  # steps


@dataclass
class Stretch:
    """For each step, the faulty NIC's share of its host's bytes, and the seconds."""

    shares: list[float] = field(default_factory=list)
    times: list[float] = field(default_factory=list)


@dataclass
class Episode:
    """The steps under a fault and after it, and why the job has stopped, if it has."""

    under: Stretch = field(default_factory=Stretch)
    after: Stretch = field(default_factory=Stretch)
    failure: str = ""


@dataclass
class Course:
    """What a program did.

    shares: of each NIC while all were healthy, when a step took `seconds` and all NICs carried `step_bytes`
    nic: the one with the faults
    saturated: the share of the time in which no core was idle
    own_kernels: the share of the communication kernels that were Theseus's
    """

    steps: list[Step]
    shares: list[float]
    seconds: float = 0.0
    step_bytes: float = 0.0
    nic: int = 0
    episodes: dict[str, Episode] = field(default_factory=dict)
    saturated: float = 0.0
    own_kernels: float = 0.0


class Driver:
    """Follows one program of a job, from its start."""

    def __init__(self, job: Training, program: Program, patience: float) -> None:
        self._job, self._program, self._patience, self._load = job, program, patience, Load()
        self.is_sound = True  # the job runs, and avoids no NIC

    def _advance_healthy(self, steps: int) -> None:
        if failure := advance(self._job, self._program, steps, START_SECONDS, self._load):
            raise JobError(f"{self._program.name} {failure} without a fault")

    def _last_seconds(self) -> float:
        before, last = self._job.steps(self._program)[-2:]
        return last.end - before.end

    def healthy(self, steps: int) -> Course:
        """Measures so many steps after the first. Raises JobError."""
        self._advance_healthy(1)
        old, self._load = self._job.bed.bytes()[HOST], Load()
        self._advance_healthy(steps)
        sent = sum(now.sent - then.sent for then, now in zip(old, self._job.bed.bytes()[HOST], strict=True))
        if sent < steps * _LEAST_STEP_BYTES:
            raise JobError(f"{self._program.name} has sent {sent} bytes over the NICs, so its data took another way")
        step_bytes = sum(bytes_since(self._job, old)) / steps
        return Course(self._job.steps(self._program), shares_since(self._job, old), self._last_seconds(), step_bytes)

    def through(self, faults: Sequence[str], nccl: Course | None) -> Course:
        """Ends early if the load does not come back, which would hide the next fault. Raises JobError.

        The NICs' healthy shares are those of `nccl`, or without it the job's own.
        """
        before = self._job.kernel_counts()
        course = self.healthy(_HEALTHY_STEPS)
        shares = (nccl or course).shares
        course.nic = used_nic(shares)
        for column in faults:
            if self.is_sound:
                course.episodes[column] = self._episode(column, course.nic, shares)
        own, launched = (now - then for now, then in zip(self._job.kernel_counts(), before, strict=True))
        course.own_kernels = own / max(launched, 1)
        return replace(course, steps=self._job.steps(self._program), saturated=self._load.share())

    def _episode(self, column: str, nic: int, healthy: Sequence[float]) -> Episode:
        made, fault = Episode(), COLUMNS[column].fault
        limit = healed_share(fault, len(healthy), healthy[nic])

        def hold(state: Fault, seen: Stretch, most: int, until: Callable[[list[float]], int | None]) -> bool:
            set_nic(self._job, nic, state)
            while not made.failure and len(seen.shares) < most and until(seen.shares) is None:
                old = self._job.bed.bytes()[HOST]
                made.failure = advance(self._job, self._program, 1, self._patience, self._load)
                if not made.failure:
                    seen.shares.append(shares_since(self._job, old)[nic])
                    seen.times.append(self._last_seconds())
            return until(seen.shares) is not None

        hold(fault, made.under, COLUMNS[column].steps, lambda shares: steps_until_relieved(shares, limit))
        self.is_sound = hold(Fault(), made.after, LONGEST_RETURN, lambda shares: steps_until_back(shares, healthy[nic]))
        return made


@contextlib.contextmanager
def _job_of(rows: Sequence[str], stack: str, setup: Setup, log: Path) -> Iterator[tuple[Training, list[Program]]]:
    """Starts those that can share a job. Megatron-Core would change how the others make their communicators."""
    together = [row for row in rows if row != "megatron"] or rows
    programs = [replace(ROWS[row].program, steps=_UNTIL_STOPPED) for row in together]
    with setup.hosts_for(programs[0], None if stack == "nccl" else RATE) as job:
        try:
            job.on_gpus(script_of(*programs), STACKS[stack])
            yield job, programs
        finally:
            with log.open("a") as file:
                print(job.said(len(job.lines)), file=file)


def on_nccl(steps: Mapping[str, int], setup: Setup, log: Path) -> Iterator[tuple[str, Course]]:
    """Yields so many healthy steps of each row on NCCL alone, with NICs of unlimited speed. Raises JobError."""
    left = dict(steps)
    while left:
        with _job_of(list(left), "nccl", setup, log) as (job, programs):
            for program in programs:
                yield program.name, Driver(job, program, START_SECONDS).healthy(left.pop(program.name) - 1)
                job.stop(program)


def under_faults(
    rows: Mapping[str, Course], faults: Sequence[str], stack: str, setup: Setup, patience: float, log: Path
) -> Iterator[tuple[str, Course]]:
    """Yields the course of each row under Theseus. `rows` has those on NCCL alone. Raises JobError."""
    left = dict(rows)
    while left:
        with _job_of(list(left), stack, setup, log) as (job, programs):
            for program in programs:
                driver, nccl = Driver(job, program, patience), left.pop(program.name)
                yield program.name, driver.through(faults, None if stack in OWN_KERNELS else nccl)
                # On our kernels, what is left of this fault's plans would skew the next program's healthy shares.
                if not driver.is_sound or stack in OWN_KERNELS:
                    break
                job.stop(program)
