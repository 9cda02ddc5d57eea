"""What `theseus run --hermod` gains for an unchanged job, beside what the simulator predicts (emulated).

The job has pipeline, expert and data parallelism on eight hosts. It runs twice, with the option and without, and the
two take turns on the same NICs. A sleep stands for the time that its GPUs would compute. Its sizes were chosen with the
simulator, before any run, for a predicted gain of at least 1.15.

With --compare, a third job then measures the same gain by itself, under `theseus run --hermod-compare`.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from statistics import median

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.hermod.hermod_train import GOODPUT
from benchmarks.hermod.moe_graph import graph
from benchmarks.hermod.moe_plan import Plan
from benchmarks.rigs.endless_job import BACKENDS, EndlessJob, Launch, lacking
from hermod.sim import BY_TYPE, FAIR, Fabric, simulate
from theseus_py.testbed import Testbed

_KIB = 1 << 10
PLAN = Plan(
    layers=4,
    micro_batches=2,
    zero=0,
    all_to_all=256 * _KIB,
    activations=64 * _KIB,
    dense_gradients=256 * _KIB,
    expert_gradients=256 * _KIB,
    seconds=0.05,
)
RATE = 50e6  # bits per second
BURST = 8 * _KIB  # a larger one would let much of each all-to-all pass at once
ROLES = "groups: dp [0, 2], ep [0, 1], pp [0, 4]"
LEAST_PREDICTED, SHARE_OF_PREDICTED = 1.15, 0.9
WARM_UP, TURN_STEPS = 3, 2


def program_of(plan: Plan) -> list[str]:
    """Returns the job's program, as an EndlessJob takes it."""
    return ["endless_experts", json.dumps(asdict(plan))]


def predicted(plan: Plan, rate: float) -> tuple[float, float]:
    """Returns the simulator's seconds of a step, without Hermod and with it."""
    fair, ordered = (simulate(graph(plan), Fabric(rate / 8 * GOODPUT), each).iteration for each in (FAIR, BY_TYPE))
    return fair, ordered


def _started(bed: Testbed, folder: Path, backend: str, number: int, options: list[str]) -> EndlessJob:
    launch = Launch(range(PLAN.ranks), backend, options, 29500 + number)
    job = EndlessJob(bed, folder / f"job{number}", launch, program_of(PLAN))
    job.await_steps(WARM_UP)
    return job


def _turn(job: EndlessJob, steps: int) -> float:
    """Returns the mean seconds of so many steps, after one that fills the pipeline."""
    job.release()
    job.await_steps(steps + 1)
    ends = job.ends()[-steps - 1 :]
    job.hold()
    seconds = (ends[-1].time - ends[0].time) / steps
    time.sleep(1.5 * seconds)  # for the step that has begun
    return seconds


def measure(bed: Testbed, folder: Path, backend: str, rounds: int) -> list[Result]:
    """Runs the job with and without the option. Raises RuntimeError."""
    jobs = []
    for number, options in enumerate(([], ["--hermod"])):
        jobs.append(_started(bed, folder, backend, number, options))
        _turn(jobs[-1], 1)
    plain, tagged = jobs
    turns = [{job: _turn(job, TURN_STEPS) for job in (jobs if each % 2 else jobs[::-1])} for each in range(rounds)]
    differing = sum(one.loss != other.loss for one, other in zip(plain.ends(), tagged.ends(), strict=False))
    for job in jobs:
        job.stop()
    fair, ordered = predicted(PLAN, RATE)
    gains = [each[plain] / each[tagged] for each in turns]
    share = (median(gains) - 1) / (fair / ordered - 1)
    return [
        Result.of_rounds("a step without Hermod, over the modelled one", [e[plain] / fair for e in turns], None, "x"),
        Result.of_rounds("a step with it, over the modelled one", [e[tagged] / ordered for e in turns], None, "x"),
        Result("modelled gain", fair / ordered, LEAST_PREDICTED, "x", at_least=True),
        Result.of_rounds("measured gain", gains, None, "x"),
        Result("its excess over 1, over the modelled one's", share, SHARE_OF_PREDICTED, "x", at_least=True),
        Result("steps with another loss", differing, 0, "steps"),
        Result("roles other than the mesh's", float(ROLES not in tagged.output()), 0, "jobs"),
    ]


def compared(bed: Testbed, folder: Path, backend: str, rounds: int) -> list[Result]:
    """Returns what the job itself reports. Raises RuntimeError."""
    job = _started(bed, folder, backend, 2, [f"--hermod-compare={rounds}"])
    while not (said := re.search(r"hermod: .* was measured .* is (\S+) times .*", job.output())):
        if len(job.ends()) > 30 * rounds:
            raise RuntimeError(f"the job reports no gain: see {job.folder}")
        job.await_steps(1)
    job.stop()
    print(said[0])
    return [Result("gain that --hermod-compare reports", float(said[1]), None, "x")]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if it cannot run here."""
    made = parser(__doc__)
    made.add_argument("--backend", choices=BACKENDS, default="host", help="host memory, or NVIDIA's NCCL")
    made.add_argument("--compare", action="store_true", help="also let the job measure its gain by itself")
    given = made.parse_args()
    if reason := lacking(given.backend):
        print(reason, file=sys.stderr)
        return 2
    machine, folder, rounds = describe(), Path(tempfile.mkdtemp(prefix="hermod-")), 2 if given.quick else 5
    print(in_words(machine), flush=True)
    try:
        with Testbed(PLAN.ranks, 1, RATE, priorities=True, burst=BURST) as bed:
            results = measure(bed, folder, given.backend, rounds)
            results += compared(bed, folder, given.backend, rounds) if given.compare else []
    except RuntimeError as error:
        print(error, file=sys.stderr)
        return 2
    shutil.rmtree(folder, ignore_errors=True)
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
