"""The faults that are reported for healthy CUDA training (emulated). Needs what `make real-nccl` installs.

DDP and FSDP2 run by default and under --watch, with evaluation and checkpoints. Each job spends equal times alone,
with a neighbour on one of its NICs, with a process that keeps a core busy, and with both.
"""

from __future__ import annotations

import contextlib
import itertools
import sys
import time
from dataclasses import replace

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.rigs.training import Training, lacking, script_of
from benchmarks.scoreboard.board import NIC_RATE, ROWS, STACKS, Row
from benchmarks.scoreboard.measure import START_SECONDS
from benchmarks.watching import neighbour
from theseus_py.report.summary import Summary
from theseus_py.testbed import TestbedError

JOBS = list(itertools.product(("ddp", "fsdp"), ("theseus", "watch")))
PHASES = list(itertools.product((False, True), repeat=2))
MINUTES, QUICK_MINUTES = 30, 4


def _endure(job: Training, seconds: float, is_busy: bool, has_neighbour: bool) -> None:
    commands = [(1, ["-c", "while True: pass"])] if is_busy else []
    if has_neighbour:
        address = job.bed.shape.address(0, 1)
        commands += [(0, [neighbour.__file__, "receive", address]), (1, [neighbour.__file__, "send", address])]
    with contextlib.ExitStack() as stack:
        others = [job.bed.start(host, [sys.executable, *arguments]) for host, arguments in commands]
        for each in others:
            stack.callback(each.wait, 10)
            stack.callback(each.kill)
        end = time.monotonic() + seconds
        job.until(lambda: time.monotonic() >= end, 2 * seconds)
        assert all(each.poll() is None for each in others), "a disturbance has ended early"


def train(row: Row, stack: str, seconds: float) -> tuple[Summary, int]:
    """Returns a job's report and its true steps. Raises AssertionError and TestbedError."""
    program = replace(row.program, name=f"{row.program.name}_with_pauses", steps=1_000_000)
    with Training(program.gpus, NIC_RATE) as job:
        job.on_gpus(script_of(program), STACKS[stack], row.flops)
        job.until(lambda: job.steps(program), START_SECONDS)
        for phase in PHASES:
            _endure(job, seconds / len(PHASES), *phase)
        return job.final_report(program), len(job.steps(program))


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    given = parser(__doc__).parse_args()
    if (why := lacking()) is not None:
        print(why, file=sys.stderr)
        return 2
    machine, minutes = describe(), QUICK_MINUTES if given.quick else MINUTES
    print(f"{in_words(machine)}; emulated GPUs and NICs", flush=True)
    alarms = miscounted = 0
    for row, stack in JOBS:
        try:
            report, steps = train(ROWS[row], stack, 60 * minutes / len(JOBS))
        except (AssertionError, TestbedError) as error:
            print(error, file=sys.stderr)
            return 2
        alarms += len(report.repairs) + (report.outcome != "succeeded")
        miscounted += report.steps != steps
        opening = f"{row}, {stack}: {report.steps} steps of {steps}. {report.outcome_text()} {report.headline()}"
        repairs = (f"ALARM: {each.subject}: {each.finding}" for each in report.repairs)
        print(opening, *repairs, *report.explanations(), sep="\n  ", flush=True)
    results = [
        Result("faults reported", alarms, 0, f"in {minutes} minutes"),
        Result("reports without the exact steps", miscounted, 0, f"of {len(JOBS)}"),
    ]
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
