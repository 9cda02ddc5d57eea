"""Drawn mixes of unchanged training jobs under LEVELLER at its defaults: the worst job's rate, and the shown rates.

Two leaves and a spine with strict priorities; each job has a host at either leaf, so all cross one trunk. LEVELLER runs
by the two commands of the manual, without options, jobs file or kernel settings. The jobs are ordinary DDP programs
under `theseus run -- torchrun`, without names or logs, and arrive one after the other. A sleep stands for the time
that their GPUs would compute. Some compute for longer during their first steps, when they are profiled, and some write
checkpoints.

Measuring begins 30 steps after the last arrival. LEVELLER is then stopped, and the same jobs are measured without it.
At last each runs alone, for its true ideal time. All rates come from the jobs' own clocks. The model's optimum is that
of the fluid simulator for these times. It has no checkpoints, so only mixes without them are compared with it. A shown
rate is the mean of what `leveller status` says every 5 s.

With --backend nccl, the jobs run on NVIDIA's NCCL and emulated GPUs, and the trunk is slower.
"""

from __future__ import annotations

import random
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median

import numpy as np

from benchmarks.harness import Result, describe, finish, in_words, parser, table
from benchmarks.leveller.deployment import Deployment, set_tcp
from benchmarks.rigs.endless_job import EndlessJob, Launch, lacking
from leveller.sim import examples
from leveller.sim.optimum import best
from theseus_py.testbed import Shape, Testbed

TRUNKS = {"host": 50e6, "nccl": 10e6}  # bits per second; emulated GPUs are slow
BURST = 8 << 10  # bytes; with more, an idle trunk would be faster than its rate, which no real link is
SETTLING_STEPS, ALONE_STEPS, SLOW_STEPS = 30, 7, 12
NO_HARM, TRUE_WITHIN, NEAR = 0.97, 0.10, 0.95
_STATUS_SECONDS = 5.0
_LINUX_DEFAULTS = {"tcp_slow_start_after_idle": "1", "tcp_no_metrics_save": "0"}  # which the testbed changes


@dataclass(frozen=True)
class Drawn:
    """A job, in seconds: its computation, its time on the trunk, its checkpoints, and the gap to the next arrival."""

    compute: float
    send: float
    slow_steps: int
    save_every: int
    save_seconds: float
    gap: float


def draw(seed: int) -> list[Drawn]:
    """Returns 2 to 4 jobs with steps of 0.6 to 2 s, of which they communicate for 15 to 70 %."""
    chance, jobs = random.Random(seed), []
    for _ in range(chance.randint(2, 4)):
        step, share = chance.uniform(0.6, 2.0), chance.uniform(0.15, 0.7)
        slow_steps = SLOW_STEPS if chance.random() < 0.4 else 0
        save_seconds = step * chance.uniform(2, 5) if chance.random() < 0.3 else 0.0
        saves = (chance.randint(15, 30), save_seconds)
        jobs.append(Drawn(step * (1 - share), step * share, slow_steps, *saves, chance.uniform(2, 10)))
    return jobs


class TrainingJob(EndlessJob):
    """A drawn job on two hosts."""

    def __init__(self, bed: Testbed, folder: Path, number: int, drawn: Drawn, backend: str) -> None:
        self.drawn, self.ideal, self.alone = drawn, 0.0, list[float]()
        program = ["endless_ddp", int(drawn.send * TRUNKS[backend] / 8), drawn.compute]
        program += [drawn.slow_steps, drawn.save_every, drawn.save_seconds]
        super().__init__(bed, folder / f"job{number}", Launch([2 * number, 2 * number + 1], backend), program)

    def measure_alone(self) -> None:
        """Measures the ideal time, while all other jobs are held."""
        self.release()
        self.await_steps(ALONE_STEPS + 1)
        self.hold()
        self.alone = [end.time - end.saving - before.time for before, end in pairwise(self.ends()[-ALONE_STEPS:])]
        # A rank's steps may alternate between long and short, and their median would then be one of the two.
        self.ideal = fmean([median(self.alone[::2]), median(self.alone[1::2])])

    def rate(self, begin: float, end: float) -> float:
        """Returns R between two moments. A step across either counts in proportion, so that no stall is lost."""
        ends, savings, _ = np.array(self.ends()).T
        done = np.interp([begin, end], ends, np.cumsum(self.ideal + savings))
        return float(done[1] - done[0]) / (end - begin)


@dataclass(frozen=True)
class Outcome:
    """By job: the true rates with and without LEVELLER, and the shown ones, where unknown counts as 0."""

    seed: int
    levelled: list[float]
    plain: list[float]
    readings: list[list[float]]
    ideals: list[float]
    optimum: float | None
    alone: list[list[float]]  # the steps that the ideal times are from

    @property
    def shown(self) -> list[float]:
        """The mean of each job's readings."""
        return [fmean(each) for each in self.readings]

    @property
    def reading_errors(self) -> list[float]:
        """How far each single reading is from its job's true rate over the whole window, relatively."""
        jobs = zip(self.readings, self.levelled, strict=True)
        return [abs(each / max(true, 1e-9) - 1) for readings, true in jobs for each in readings]

    @property
    def gain(self) -> float:
        """The worst job's rate with LEVELLER over the worst job's without."""
        return min(self.levelled) / max(min(self.plain), 1e-9)

    @property
    def error(self) -> float:
        """The largest relative error of a shown rate."""
        return max(abs(shown / max(true, 1e-9) - 1) for shown, true in zip(self.shown, self.levelled, strict=True))


def _shown_rates(leveller: Deployment, jobs: Sequence[TrainingJob], end: float) -> list[list[float]]:
    samples = []
    while (left := end - time.monotonic()) > 0:
        rates = {job["job"]: job["rate"] for job in leveller.status()["jobs"]}
        if rates.keys() != {job.name for job in jobs}:
            raise RuntimeError(f"LEVELLER shows the jobs {sorted(rates)}")
        samples.append([rates[job.name] or 0.0 for job in jobs])
        time.sleep(min(left, _STATUS_SECONDS))
    return [list(each) for each in zip(*samples, strict=True)]


def measure(seed: int, backend: str, window: float) -> Outcome:
    """Runs one mix. Its folder stays if it fails."""
    drawn, folder, jobs = draw(seed), Path(tempfile.mkdtemp(prefix="leveller-")), []
    shape = Shape(2 * len(drawn), 1, 1e9, priorities=True, leaves=2, spines=1, trunk=TRUNKS[backend], burst=BURST)
    with Testbed.of(shape) as bed:
        set_tcp(bed, _LINUX_DEFAULTS)
        with Deployment(bed, folder) as leveller:
            for number, each in enumerate(drawn):
                time.sleep(drawn[number - 1].gap if number else 0)
                jobs.append(TrainingJob(bed, folder, number, each, backend))
                jobs[-1].await_steps(1)
            jobs[-1].await_steps(SETTLING_STEPS - 1)
            begin = time.monotonic()
            shown = _shown_rates(leveller, jobs, begin + window)
        time.sleep(_STATUS_SECONDS)
        plain = time.monotonic()
        time.sleep(window)
        for job in jobs:
            job.await_steps(1)
        for job in jobs:
            job.hold()
        for job in jobs:
            time.sleep(2 * max(each.compute + each.send for each in drawn))  # for the steps that have begun
            job.measure_alone()
        rates = [[job.rate(since, since + window) for job in jobs] for since in (begin, plain)]
    shutil.rmtree(folder, ignore_errors=True)
    fluid = [examples.job(job.name, job.drawn.compute, job.ideal - job.drawn.compute) for job in jobs]
    optimum = None if any(each.save_seconds for each in drawn) else best(fluid, examples.LINK, 150, 6).found
    return Outcome(seed, rates[0], rates[1], shown, [job.ideal for job in jobs], optimum, [job.alone for job in jobs])


def _row(outcome: Outcome) -> list[str]:
    rates = [" ".join(f"{rate:.2f}" for rate in each) for each in (outcome.plain, outcome.levelled, outcome.shown)]
    near = f"{min(outcome.levelled) / outcome.optimum:.3f}" if outcome.optimum else "-"
    return [str(outcome.seed), *rates, f"{outcome.gain:.3f}", near]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if it cannot run here."""
    made = parser(__doc__)
    made.add_argument("--backend", choices=list(TRUNKS), default="host", help="host memory, or NVIDIA's NCCL")
    made.add_argument("--seeds", nargs="+", type=int, help="of the mixes; default: 1 to 20, or one with --quick")
    made.add_argument("--window", type=float, help="seconds that rates are measured over: 60, or 15 with --quick")
    given = made.parse_args()
    if reason := lacking(given.backend):
        print(reason)
        return 2
    machine, window = describe(), given.window or (15.0 if given.quick else 60.0)
    print(in_words(machine))
    outcomes = []
    for seed in given.seeds or ([1] if given.quick else range(1, 21)):
        outcomes.append(measure(seed, given.backend, window))
        print(" | ".join(_row(outcomes[-1])), flush=True)
    heads = ["mix", "R without LEVELLER", "R with it", "R shown", "worst job's gain", "over the model's optimum"]
    print(table(heads, [_row(each) for each in outcomes]) + "\n")
    errors = [error for each in outcomes for error in each.reading_errors]
    results = [
        Result("the worst job's least gain", min(each.gain for each in outcomes), NO_HARM, "x", at_least=True),
        Result("its median gain", median(each.gain for each in outcomes), 1.0, "x", at_least=True),
        Result("the largest error of a shown rate", max(each.error for each in outcomes), TRUE_WITHIN, "x"),
        Result("single readings within that bound", 100 * fmean(each <= TRUE_WITHIN for each in errors), None, "%"),
    ]
    if near := [min(each.levelled) / each.optimum for each in outcomes if each.optimum]:
        results.append(Result("the worst job's median rate over the optimum", median(near), NEAR, "x", at_least=True))
    return finish(given, machine, results, mixes=[asdict(each) for each in outcomes])


if __name__ == "__main__":
    sys.exit(main())
