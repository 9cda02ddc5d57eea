"""`make demo-papers`: two unchanged jobs share NICs, one NIC slows, and the four mechanisms are added in turn."""

from __future__ import annotations

import contextlib
import math
import shutil
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.harness import table
from benchmarks.hermod.hermod_unchanged import BURST, PLAN, RATE, WARM_UP, program_of
from benchmarks.leveller.deployment import Deployment
from benchmarks.rigs.endless_job import End, EndlessJob, Launch, lacking
from theseus_py.testbed import Testbed, TestbedError

NICS, SLOW_HOST, SLOW_NIC, FRACTION = 2, 1, 1, 0.1
JOBS = EXPERTS, DENSE = "pipeline and experts", "data parallel"
HEALTHY_SECONDS, SETTLING_SECONDS, MEASURED_SECONDS = 15, 30, 30
ALONE_STEPS = 4
PICTURE = Path("out/demo-papers.png")
_PROFILED_STEPS = 30
_TOLERANCE = 1e-4  # for sums in another order


class Stage(NamedTuple):
    """`options` are those of `theseus run`, or None without it."""

    name: str
    adds: str
    options: Sequence[str] | None
    has_leveller: bool = False


STAGES = [
    Stage("gloo", "nothing of Theseus", None),
    Stage("+ ResCCL", "compiled plans that stay fixed, over a transport with failover", ["--no-healing"]),
    Stage("+ Theseus", "new plans around the slow NIC, swapped in while the jobs run", []),
    Stage("+ Hermod", "expert and pipeline traffic goes before gradients", ["--hermod"]),
    Stage("+ LEVELLER", "the job that has lost more goes first", ["--hermod"], has_leveller=True),
]


@dataclass(frozen=True)
class Run:
    """One stage: when its NIC slowed, and the steps of each job until the stage's end."""

    slowed: float
    ends: dict[str, list[End]]

    def step(self, job: str) -> float:
        """Returns the mean seconds of the job's measured steps. One across either edge counts in proportion."""
        times, begin = [each.time for each in self.ends[job]], self.slowed + SETTLING_SECONDS
        first, last = np.interp([begin, begin + MEASURED_SECONDS], times, range(len(times)))
        return MEASURED_SECONDS / float(last - first)


def _start(bed: Testbed, folder: Path, options: Sequence[str] | None, speed: float = 1) -> dict[str, EndlessJob]:
    """The second job computes for a second, and has 1.5 MiB of gradients."""
    folder.mkdir()
    programs: dict[str, tuple[range, Sequence[object]]] = {
        EXPERTS: (range(PLAN.ranks), program_of(replace(PLAN, layers=2, seconds=PLAN.seconds / speed))),
        DENSE: (range(4), ["endless_ddp", 3 << 19, 1 / speed, 0, 10**9, 0]),
    }
    return {
        name: EndlessJob(bed, folder / f"job{n}", Launch(hosts, "host", options, 29500 + n), program)
        for n, (name, (hosts, program)) in enumerate(programs.items())
    }


def _await_rates(leveller: Deployment, jobs: Mapping[str, EndlessJob]) -> None:
    for _ in range(_PROFILED_STEPS):
        if sum(bool(each["rate"]) for each in leveller.status()["jobs"]) == len(jobs):
            return
        jobs[EXPERTS].await_steps(1)
    raise RuntimeError(f"LEVELLER has no rates after {_PROFILED_STEPS} steps: see {jobs[EXPERTS].folder.parent}")


def run(stage: Stage, folder: Path, alone: dict[str, float]) -> Run:
    """Starts both jobs, and slows the NIC. Before that, the last stage fills `alone` with each job's own step."""
    with Testbed(PLAN.ranks, NICS, RATE / NICS, priorities=True, burst=BURST) as bed, contextlib.ExitStack() as stack:
        jobs = _start(bed, folder, stage.options)
        for job, last in [(job, job.hold(after=WARM_UP)) for job in jobs.values()]:
            job.await_step(last)
        if stage == STAGES[-1]:
            alone |= {name: job.timed(ALONE_STEPS) for name, job in jobs.items()}
        for job in jobs.values():
            job.release()
        if stage.has_leveller:
            _await_rates(leveller := stack.enter_context(Deployment(bed, folder)), jobs)
            stack.callback(leveller.check)
        jobs[EXPERTS].await_steps(1)
        time.sleep(HEALTHY_SECONDS)
        bed.cap(SLOW_HOST, SLOW_NIC, FRACTION)
        slowed = time.monotonic()
        time.sleep(SETTLING_SECONDS + MEASURED_SECONDS)
        for job in jobs.values():
            job.await_steps(1)
        for name, job in jobs.items():
            for line in job.output().splitlines():
                if line.startswith(("theseus:", "hermod:")):
                    print(f"  [{name}] {line}")
        return Run(slowed, {name: job.ends() for name, job in jobs.items()})


def differing_losses(runs: Sequence[Run], folder: Path) -> int:
    """Returns how many losses are not those on gloo. Speeds change no value, so that runs as fast as it can."""
    with Testbed(PLAN.ranks, 1, None) as bed:
        jobs, wrong = _start(bed, folder, None, speed=math.inf), 0
        for name, last in [(name, job.hold(max(len(each.ends[name]) for each in runs))) for name, job in jobs.items()]:
            jobs[name].await_step(last)
            pairs = (both for each in runs for both in zip(jobs[name].ends(), each.ends[name], strict=False))
            wrong += sum(not math.isclose(own.loss, right.loss, rel_tol=_TOLERANCE) for right, own in pairs)
        return wrong


def summary_of(runs: Mapping[str, Run], alone: Mapping[str, float]) -> str:
    """Returns the table of steps, and of the speed that the job which loses more has left."""
    rows = [["alone on healthy NICs, with --hermod", *(f"{alone[job]:.2f} s" for job in JOBS), "100 %"]]
    for name, each in runs.items():
        worst = min(alone[job] / each.step(job) for job in JOBS)
        rows.append([name, *(f"{each.step(job):.2f} s" for job in JOBS), f"{100 * worst:.0f} %"])
    return table(["step (emulated)", *JOBS, "the worse job's speed"], rows)


def draw(runs: Mapping[str, Run], alone: Mapping[str, float]) -> None:
    """Plots each step's time over the job's own, with a panel for each stage."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(12, 4.2), layout="constrained")
    panels = figure.subplots(1, len(runs), sharey=True)
    end = SETTLING_SECONDS + MEASURED_SECONDS
    for axes, (name, each) in zip(panels, runs.items(), strict=True):
        axes.axvspan(0, end, color="0.93", label=f"one NIC at {FRACTION:.0%}")
        for job, ends in each.ends.items():
            shown = [(a, b) for a, b in pairwise(ends) if b.time > each.slowed - HEALTHY_SECONDS]
            slowdowns = [(b.time - a.time) / alone[job] for a, b in shown]
            axes.plot([b.time - each.slowed for _, b in shown], slowdowns, ".-", label=job)
        worst = max(each.step(job) / alone[job] for job in JOBS)
        axes.set(title=f"{name}\nworse job: {worst:.2f} x", xlabel="seconds", xlim=(-HEALTHY_SECONDS, end))
    panels[0].set(ylabel="step over the job's step alone", ylim=(0, None))
    panels[-1].legend(loc="upper right")
    figure.suptitle(f"Two unchanged PyTorch jobs share {PLAN.ranks} virtual hosts with {NICS} emulated NICs each")
    PICTURE.parent.mkdir(exist_ok=True)
    figure.savefig(PICTURE)


def main() -> int:
    """Entry point: 0, 1 if a stage changes a loss, 2 if the jobs could not run."""
    if (why := lacking("host")) is not None:
        print(why, file=sys.stderr)
        return 2
    print(f"Two unchanged PyTorch jobs share virtual hosts, each with {NICS} NICs of {RATE / NICS / 1e6:g} Mbit/s.")
    print(f"NIC eth{SLOW_NIC} of host{SLOW_HOST} drops to {FRACTION:.0%}. Sleeps stand for the GPUs' computation.")
    folder, runs, alone = Path(tempfile.mkdtemp(prefix="demo-papers-")), {}, dict[str, float]()
    try:
        for number, stage in enumerate(STAGES):
            print(f"\n{stage.name}: {stage.adds}", flush=True)
            made = runs[stage.name] = run(stage, folder / str(number), alone)
            print("  steps: " + ", ".join(f"{job} {made.step(job):.2f} s" for job in JOBS), flush=True)
        wrong = differing_losses(list(runs.values()), folder / "reference")
    except (RuntimeError, TestbedError) as error:
        print(error, file=sys.stderr)
        return 2
    shutil.rmtree(folder, ignore_errors=True)
    draw(runs, alone)
    verdict = f"{wrong} losses differ from gloo's." if wrong else "All losses are gloo's, but for rounding."
    print(f"\n{summary_of(runs, alone)}\n\n{verdict}\nThe picture is {PICTURE}.")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
