"""`make demo-papers`: two unchanged jobs share NICs, one NIC slows, and the four mechanisms are added in turn."""

from __future__ import annotations

import contextlib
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
from benchmarks.hermod.hermod_unchanged import BURST, PLAN, RATE, program_of
from benchmarks.leveller.deployment import Deployment
from benchmarks.rigs.endless_job import End, EndlessJob, Launch, lacking
from theseus_py.testbed import Testbed, TestbedError

NICS, SLOW_HOST, SLOW_NIC, FRACTION = 2, 1, 1, 0.1
EXPERTS, DENSE = "pipeline and experts", "data parallel"
#: Of each job: its hosts, and its program. The second computes for 1 s, and has 1.5 MiB of gradients.
JOBS: dict[str, tuple[range, Sequence[object]]] = {
    EXPERTS: (range(PLAN.ranks), program_of(replace(PLAN, layers=2))),
    DENSE: (range(4), ["endless_ddp", 3 << 19, 1.0, 0, 10**9, 0]),
}
HEALTHY_SECONDS, SETTLING_SECONDS, MEASURED_SECONDS = 15, 30, 30
ALONE_STEPS = 4
PICTURE = Path("out/demo-papers.png")
_TOLERANCE = 1e-4  # for sums in another order


class Stage(NamedTuple):
    """`options` are those of `theseus run`, or None without it."""

    name: str
    adds: str
    options: Sequence[str] | None
    has_leveller: bool = False


STAGES = [
    Stage("gloo", "nothing of Theseus", None),
    Stage("+ ResCCL", "compiled plans that use both NICs, and stay fixed", ["--no-healing"]),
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


def _alone(job: EndlessJob, others: Sequence[EndlessJob]) -> float:
    for each in others:
        each.hold()
    job.release()
    job.await_steps(2 + ALONE_STEPS)
    ends = job.ends()
    return (ends[-1].time - ends[-1 - ALONE_STEPS].time) / ALONE_STEPS


def run(stage: Stage, folder: Path, alone: dict[str, float]) -> Run:
    """Starts both jobs, and slows the NIC. Before that, the last stage fills `alone` with each job's own step."""
    folder.mkdir()
    with Testbed(PLAN.ranks, NICS, RATE / NICS, priorities=True, burst=BURST) as bed, contextlib.ExitStack() as stack:
        jobs = {
            name: EndlessJob(bed, folder / f"job{n}", Launch(hosts, "host", stage.options, 29500 + n), program)
            for n, (name, (hosts, program)) in enumerate(JOBS.items())
        }
        for job in jobs.values():
            job.await_steps(3)
        if stage == STAGES[-1]:
            alone |= {name: _alone(job, list(jobs.values())) for name, job in jobs.items()}
        for job in jobs.values():
            job.release()
        if stage.has_leveller:
            stack.enter_context(Deployment(bed, folder))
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


def summary_of(runs: Mapping[str, Run], alone: Mapping[str, float]) -> str:
    """Returns the table of steps, and of the speed that the job which loses more has left."""
    rows = [["alone, on healthy NICs", *(f"{alone[job]:.2f} s" for job in JOBS), "100 %"]]
    for name, each in runs.items():
        worst = min(alone[job] / each.step(job) for job in JOBS)
        rows.append([name, *(f"{each.step(job):.2f} s" for job in JOBS), f"{100 * worst:.0f} %"])
    return table(["step (emulated)", *JOBS, "the worse job's speed"], rows)


def differing_losses(runs: Sequence[Run]) -> int:
    """Returns how many losses are not those of the first stage."""
    pairs = (both for each in runs[1:] for job in JOBS for both in zip(runs[0].ends[job], each.ends[job], strict=False))
    return sum(not np.isclose(own.loss, first.loss, rtol=_TOLERANCE, atol=0) for first, own in pairs)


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
    except (RuntimeError, TestbedError) as error:
        print(error, file=sys.stderr)
        return 2
    shutil.rmtree(folder, ignore_errors=True)
    draw(runs, alone)
    wrong = differing_losses(list(runs.values()))
    verdict = f"{wrong} losses differ from gloo's." if wrong else "All losses are gloo's, but for rounding."
    print(f"\n{summary_of(runs, alone)}\n\n{verdict}\nThe picture is {PICTURE}.")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
