"""Simulated and recorded training jobs, as the calls that their ranks would report."""

from __future__ import annotations

import csv
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np

from theseus_py.finding import Finding
from theseus_py.stragglers.analysis import Analysis
from theseus_py.stragglers.timeline import CALL, Array, Timeline, stage_of

ALL_REDUCE, ALL_GATHER, REDUCE_SCATTER, TRANSFER = 0, 1, 2, 9
BYTES = 1 << 20
PER_HOST = 4
GRADIENT_SECONDS = 0.03
Speeds = Callable[[int], Array | float]  # by step, the factor on each rank's computation


class Job:
    """Times are seconds from its start."""

    def __init__(self, ranks: int) -> None:
        self.now = np.zeros(ranks)
        self.calls: list[list[tuple[float, ...]]] = [[] for _ in range(ranks)]
        self.stages = [0] * ranks
        self.step_ends: list[float] = []
        self._numbers: Counter[int] = Counter()

    def note(self, ranks: Array, collective: int, begins: Array, ends: Array | float, size: int = BYTES) -> None:
        """Adds a call of the communicator with these ranks."""
        name = zlib.crc32(ranks.tobytes()) << 32
        self._numbers[name] += 1
        for place, (rank, begin, end) in enumerate(zip(ranks, *np.broadcast_arrays(begins, ends), strict=True)):
            call = name, begin * 1e9, end * 1e9, size, self._numbers[name], place, len(ranks), collective, 0, 0
            self.calls[rank].append(call)

    def meet(self, groups: Array, seconds: Array | float, collective: int = ALL_REDUCE, size: int = BYTES) -> None:
        """Each group, along the last axis, makes a blocking call. `seconds`, by rank, pass after its last has come."""
        for ranks in groups.reshape(-1, groups.shape[-1]) if groups.shape[-1] > 1 else ():
            ends = self.now[ranks].max() + np.broadcast_to(seconds, self.now.shape)[ranks]
            self.note(ranks, collective, self.now[ranks], ends, size)
            self.now[ranks] = ends

    def set_stages(self, grid: Array) -> None:
        """`grid` has the ranks of each stage."""
        for stage, ranks in enumerate(grid):
            peers = [each for each in (stage - 1, stage + 1) if 0 <= each < len(grid)]
            for rank in ranks.flat:
                self.stages[rank] = stage_of([(stage, peers * 8)])

    def rounds(self, as_one_of: int = 0) -> Iterator[tuple[int, dict[str, bytes]]]:
        """Yields each second's steps and rows. Each host has its own clock, and pulses at its own moment."""
        ranks, draw = len(self.calls), np.random.default_rng(0)
        calls = [np.sort(np.array(each, CALL), order="end") for each in self.calls]
        clocks, lags = draw.integers(1 << 40, 1 << 50, ranks), draw.random(ranks)
        timelines = [Timeline() for _ in calls]
        for second in range(int(self.step_ends[-1]) + 2):
            rows: dict[str, bytes] = defaultdict(bytes)
            for rank, timeline in enumerate(timelines):
                host = rank // PER_HOST
                count = calls[rank]["end"].searchsorted(int((second + lags[host]) * 1e9))
                due, calls[rank] = calls[rank][:count], calls[rank][count:]
                due["begin"] += clocks[host]
                due["end"] += clocks[host]
                rows[f"host{host}"] += timeline.rows(due, "world", rank, as_one_of or ranks, self.stages[rank])
            yield sum(second - 1 < end <= second for end in self.step_ends), rows


class Outcome:
    """What the analysis makes of a job. `told` has the findings of each round, with the steps until then."""

    def __init__(self, job: Job, as_one_of: int = 0, *, knows_steps: bool = True, has_slow_nic: bool = False) -> None:
        self.analysis, self.late = Analysis(), 0.0
        self.analysis.has_slow_nic = has_slow_nic
        self.told: list[tuple[int, Finding]] = []
        self.waited_for: dict[int, float] = defaultdict(float)
        made = 0
        for steps, rows in job.rounds(as_one_of):
            for host, own in rows.items():
                self.analysis.take(host, own)
            waits = self.analysis.round(1.0, steps if knows_steps else None, {})
            made += steps
            self.late += waits.late or 0
            for (rank, _), seconds in waits.waited_for.items():
                self.waited_for[rank] += seconds
            self.told += [(made, each) for each in self.analysis.findings]

    @property
    def causes(self) -> set[tuple[str, str, tuple[int, ...]]]:
        """The kind, severity and ranks of all that was ever found."""
        return {(each.kind, each.severity, each.ranks) for _, each in self.told}


def three_d(
    shape: tuple[int, int, int], steps: int, speeds: Speeds, seed: int = 0, network: Array | float = 1.0
) -> Job:
    """Pipeline, data and tensor parallelism of these sizes. `network` is the factor on each rank's transfers."""
    grid = np.arange(np.prod(shape)).reshape(shape)
    job, draw, stages, batches = Job(grid.size), np.random.default_rng(seed), range(shape[0]), 4
    job.set_stages(grid)
    gpus = draw.normal(1, 0.005, grid.size)
    for step in range(steps):
        factors = gpus * speeds(step) * draw.normal(1, 0.01, grid.size)
        for order, seconds in [(stages, 0.07)] * batches + [(stages[::-1], 0.14)] * batches:
            for stage in order:
                own = grid[stage].ravel()
                if stage != order[0]:
                    sent = job.now[grid[stage - order.step].ravel()]
                    ends = np.maximum(job.now[own], sent) + 0.001 * np.broadcast_to(network, grid.size)[own]
                    job.note(own, TRANSFER, job.now[own], ends)
                    job.now[own] = ends
                job.now[own] += seconds * factors[own]
                job.meet(grid[stage], 0.005)
        job.meet(grid.swapaxes(1, 2), GRADIENT_SECONDS * network, REDUCE_SCATTER)
        job.meet(grid.ravel(), 0.001)
        job.now += 0.02 * factors
        job.step_ends.append(job.now.max())
    return job


def overlapped(ranks: int, steps: int, speeds: Speeds) -> Job:
    """Data parallelism whose 40 buckets are reduced during the backward pass."""
    job = Job(ranks)
    for step in range(steps):
        computed = job.now + 0.4 * speeds(step)
        for _ in range(40):
            computed = computed + 0.02 * speeds(step)
            job.now = np.maximum(job.now, computed)
            job.meet(np.arange(ranks), 0.004)
        job.step_ends.append(job.now.max())
    return job


def _beside(job: Job, computed: Array, seconds: float, collective: int, size: int = BYTES) -> Array:
    """Queues a call of all ranks on the stream for communication, whose time is `job.now`, and returns its ends."""
    job.now = np.maximum(job.now, computed)
    job.meet(np.arange(len(computed)), seconds, collective, size)
    return np.copy(job.now)


def ddp(ranks: int, steps: int, speeds: Speeds, gaps: Speeds = lambda _: 0.1) -> Job:
    """Data parallelism with 20 buckets. `gaps` has the seconds of work off the GPU before the loss is reduced."""
    job = Job(ranks)
    for step in range(steps):
        computed = job.now + 0.3 * speeds(step)
        for _ in range(20):
            computed = computed + 0.03 * speeds(step)
            _beside(job, computed, 0.008, ALL_REDUCE)
        job.step_ends.append(_beside(job, job.now + gaps(step), 0.0002, ALL_REDUCE, size=4).max())
    return job


def fsdp(ranks: int, steps: int, speeds: Speeds, gaps: Speeds = lambda _: 0.03, transfer: float = 0.008) -> Job:
    """16 sharded layers, each gathered during the one before. `gaps` has the seconds of work off the GPU in a step."""
    job, layers = Job(ranks), 16
    for step in range(steps):
        computed = gathered = _beside(job, job.now, transfer, ALL_GATHER)
        for layer in range(2 * layers):
            computed = np.maximum(computed, gathered)
            if layer < 2 * layers - 1:
                gathered = _beside(job, computed, transfer, ALL_GATHER)
            computed = computed + (0.02 if layer < layers else 0.04) * speeds(step)
            if layer >= layers:
                _beside(job, computed, transfer, REDUCE_SCATTER)
        job.now = _beside(job, computed, 0.0002, ALL_REDUCE, size=4) + gaps(step)
        job.step_ends.append(job.now.max())
    return job


def blocking(ranks: int, steps: int, speeds: Speeds, gaps: Speeds = lambda _: 0.1) -> Job:
    """30 layers that each wait for their AllReduce, and a gap as in `ddp`."""
    job = Job(ranks)
    for step in range(steps):
        for _ in range(30):
            _beside(job, job.now + 0.03 * speeds(step), 0.003, ALL_REDUCE)
        job.step_ends.append(_beside(job, job.now + gaps(step), 0.0002, ALL_REDUCE, size=4).max())
    return job


def recorded(file: Path, name: str) -> Job:
    """A job of a table with each rank's milliseconds in each step. The rest of a step is a wait in the pipeline."""
    steps: dict[int, list[dict[str, str]]] = defaultdict(list)
    for row in csv.DictReader(file.read_text().splitlines()):
        if row["job"] == name:
            steps[int(row["step"])].append(row)
    first = steps[min(steps)]
    grid = np.arange(len(first)).reshape(len({row["stage"] for row in first}), -1)
    job, began = Job(grid.size), 0.0
    job.set_stages(grid)
    for _, rows in sorted(steps.items()):
        rows.sort(key=lambda row: (int(row["stage"]), int(row["dp_rank"])))
        columns = "all_gather", "forward", "backward", "reduce_scatter", "step"
        gather, forward, backward, scatter, step = (
            np.array([float(row[f"{each}_ms"]) / 1e3 for row in rows]) for each in columns
        )
        computed = began + gather + forward + backward
        ended = max(began + step.max(), (computed + scatter).max())
        for own in grid:
            job.note(own, ALL_GATHER, np.full(len(own), began), began + gather[own])
            job.note(own, TRANSFER, computed[own], ended - scatter[own])
            job.note(own, REDUCE_SCATTER, ended - scatter[own], ended)
        job.step_ends.append(began := ended)
    return job
