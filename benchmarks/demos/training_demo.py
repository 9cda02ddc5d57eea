"""`make demo-gpu`: an unchanged 2-D training job with a NIC at a tenth, on NCCL alone and under `theseus run`."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks.harness import table
from benchmarks.rigs.steps import Step, differences
from benchmarks.rigs.training import lacking, script_of
from benchmarks.scoreboard.board import NIC_RATE, ROWS, STACKS, WARM_UP, Setup
from benchmarks.scoreboard.measure import HOST, START_SECONDS
from theseus_py.testbed import TestbedError

ROW = ROWS["tp_fsdp"]
NIC, FRACTION = 1, 0.1
HEALTHY = range(WARM_UP + 1, WARM_UP + 6)  # the numbers of steps
SLOW = range(HEALTHY.stop, HEALTHY.stop + 16)
RECOVERED = range(SLOW.stop, SLOW.stop + 6)
JOBS = {"NCCL alone": STACKS["nccl"], "theseus run": STACKS["theseus"]}
PICTURE = Path("out/demo-gpu.png")
_BLOCKS_PER_SECOND = 10


def seconds_of(steps: Sequence[Step]) -> dict[int, float]:
    """Returns by number the time of each step after the warm-up."""
    return {step.number: step.end - before.end for before, step in pairwise(steps) if step.number > WARM_UP}


def line_of(steps: Sequence[Step], reference: Sequence[Step]) -> str:
    """Describes the last step."""
    step = steps[-1]
    bits = "" if not reference else "other bits  " if differences([step], reference, 0) else "same bits  "
    seconds = seconds_of(steps).get(step.number)
    took = "warm-up" if seconds is None else f"{seconds:5.2f} s  {'#' * round(_BLOCKS_PER_SECOND * seconds)}"
    return f"  step {step.number:2}  loss {step.loss:<12.9g} {bits}{took}"


def train(launcher: Sequence[str], reference: Sequence[Step]) -> list[Step]:
    """Takes one job through the fault, and prints its steps and what Theseus says as they come."""
    program, heard = replace(ROW.program, steps=RECOVERED[-1]), 0
    with Setup().hosts_for(program, NIC_RATE) as job:

        def has_made(steps: int) -> bool:
            return len(job.steps(program)) >= steps

        job.on_gpus(script_of(program), launcher, ROW.flops)
        for number in range(1, program.steps + 1):
            if number in (SLOW.start, SLOW.stop):
                job.bed.cap(HOST, NIC, fraction := FRACTION if number in SLOW else 1)
                print(f"  --- NIC eth{NIC} of host{HOST} now has {fraction:.0%} of its speed; the job is not told")
            if number == program.steps:
                job.finish(START_SECONDS)
            job.until(partial(has_made, number), START_SECONDS)
            for _, line in job.lines[heard:]:
                if line.startswith("theseus:"):
                    print(f"  {line}")
            heard = len(job.lines)
            print(line_of(job.steps(program)[:number], reference), flush=True)
        assert "without healing" not in job.said(len(job.lines)), "the net plugin has not run, for the reason above"
        return job.steps(program)


def summary_of(runs: Mapping[str, Sequence[Step]]) -> str:
    """Returns the table of median steps."""
    rows = []
    for name, steps in runs.items():
        seconds = seconds_of(steps)
        healthy, slow, recovered = (median(seconds[each] for each in phase) for phase in (HEALTHY, SLOW, RECOVERED))
        rows.append([name, f"{healthy:.2f} s", f"{slow:.2f} s ({slow / healthy:.2f} x)", f"{recovered:.2f} s"])
    return table(["median step (emulated)", "healthy", f"a NIC at {FRACTION:.0%}", "recovered"], rows)


def draw(runs: Mapping[str, Sequence[Step]], verdict: str) -> None:
    """Plots the time of each step."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4), layout="constrained")
    axes = figure.subplots()
    axes.axvspan(SLOW.start - 0.5, SLOW.stop - 0.5, color="0.92", label=f"one NIC at {FRACTION:.0%}")
    for name, steps in runs.items():
        seconds = seconds_of(steps)
        axes.plot(list(seconds), list(seconds.values()), "o-", label=name)
    title = f"Tensor parallelism with FSDP2 on 2 x 2 emulated GPUs and NICs\n{verdict}"
    axes.set(xlabel="step", ylabel="seconds", ylim=(0, 1.1 * axes.get_ylim()[1]), title=title)
    axes.legend(loc="lower right")
    PICTURE.parent.mkdir(exist_ok=True)
    figure.savefig(PICTURE)


def main() -> int:
    """Entry point: 0, 1 if the two jobs' values differ, 2 if a job could not run."""
    if (why := lacking()) is not None:
        print(why, file=sys.stderr)
        return 2
    print("An unchanged PyTorch job, with tensor parallelism and FSDP2, runs twice under torchrun on NVIDIA's NCCL.")
    print(f"It has 2 virtual hosts, each with 2 emulated GPUs and 2 emulated NICs of {NIC_RATE / 1e6:g} Mbit/s.")
    runs: dict[str, list[Step]] = {}
    try:
        for name, launcher in JOBS.items():
            print(f"\n{name}:", flush=True)
            runs[name] = train(launcher, next(iter(runs.values()), []))
    except (AssertionError, TestbedError) as error:
        print(error, file=sys.stderr)
        return 2
    alone, ours = runs.values()
    wrong = differences(ours, alone, 0)
    verdict = f"All {len(ours)} losses and gradient norms are the same, bit for bit."
    if wrong:
        verdict = f"Under Theseus, {wrong[0]}."
    draw(runs, verdict)
    print(f"\n{summary_of(runs)}\n\n{verdict}\nThe picture is {PICTURE}.")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
