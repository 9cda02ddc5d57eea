"""What `theseus run --hermod` gains for an unchanged job, beside what the simulator predicts (emulated).

The job has pipeline, expert and data parallelism on eight hosts. It runs twice, with the option and without, and the
two take turns on the same NICs. A sleep stands for the time that its GPUs would compute. Its sizes were chosen with the
simulator, before any run, for a predicted gain of at least 1.15.

NCCL sends gradient buckets of this size with its LL protocol, which doubles their bytes. The simulator does not know
that, so its gain for doubled gradients is shown too. With --simple, the job runs with NCCL_PROTO=Simple instead.

With --one-queue, the emulated GPUs run with CUDA_DEVICE_MAX_CONNECTIONS=1, as Megatron's jobs often do.

With --compare, one job instead measures the same gain by itself, under `theseus run --hermod-compare`.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
import tempfile
from dataclasses import asdict, replace
from pathlib import Path

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.healing.nic_caps import GOODPUT
from benchmarks.hermod.moe_graph import graph
from benchmarks.hermod.moe_plan import Plan
from benchmarks.rigs.endless_job import BACKENDS, DEFAULT_QUEUES, EndlessJob, Launch, lacking
from hermod.sim import BY_TYPE, FAIR, Fabric, simulate
from hermod.trial import Trial
from theseus_py.testbed import Testbed

_KIB = 1 << 10
PLAN = Plan(
    layers=4,
    micro_batches=2,
    all_to_all=256 * _KIB,
    activations=64 * _KIB,
    dense_gradients=256 * _KIB,
    expert_gradients=256 * _KIB,
    seconds=0.05,
)
RATE = 50e6  # bits per second
#: NICs and computation are so many times slower, or the two cores would set the times of eight ranks.
SLOWER = {"host": 2, "nccl": 4}
BURST = 8 * _KIB  # a larger one would let much of each all-to-all pass at once
ROLES = "groups: dp [0, 2], ep [0, 1], pp [0, 4]"
LEAST_PREDICTED, SHARE_OF_PREDICTED = 15, 0.9
WARM_UP, TURN_STEPS = 3, 2


def program_of(plan: Plan) -> list[str]:
    """Returns the job's program, as an EndlessJob takes it."""
    return ["endless_experts", json.dumps(asdict(plan))]


def predicted(plan: Plan, rate: float) -> tuple[float, float]:
    """Returns the simulator's seconds of a step, without Hermod and with it."""
    fair, ordered = (simulate(graph(plan), Fabric(rate / 8 * GOODPUT), each).iteration for each in (FAIR, BY_TYPE))
    return fair, ordered


def _started(bed: Testbed, folder: Path, common: Launch, number: int, options: list[str]) -> EndlessJob:
    launch = common._replace(options=options, port=common.port + number)
    plan = replace(PLAN, seconds=PLAN.seconds * SLOWER[launch.backend])
    return EndlessJob(bed, folder / f"job{number}", launch, program_of(plan))


def measure(bed: Testbed, folder: Path, launch: Launch, rounds: int) -> list[Result]:
    """Runs the job with and without the option. Raises RuntimeError."""
    plain, tagged = jobs = [_started(bed, folder, launch, n, each) for n, each in enumerate(([], ["--hermod"]))]
    for job, last in [(job, job.hold(after=WARM_UP)) for job in jobs]:
        job.await_step(last)
    turns = [{job: job.timed(TURN_STEPS) for job in (jobs if each % 2 else jobs[::-1])} for each in range(rounds)]
    differing = sum(one.loss != other.loss for one, other in zip(plain.ends(), tagged.ends(), strict=True))
    for job in jobs:
        job.stop()
    fair, ordered = (SLOWER[launch.backend] * each for each in predicted(PLAN, RATE))
    gains = [100 * (each[plain] / each[tagged] - 1) for each in turns]
    modelled = 100 * (fair / ordered - 1)
    results = [
        Result.of_rounds("a step without Hermod, over the modelled one", [e[plain] / fair for e in turns], None, "x"),
        Result.of_rounds("a step with it, over the modelled one", [e[tagged] / ordered for e in turns], None, "x"),
        Result("modelled gain", modelled, LEAST_PREDICTED, "%", at_least=True),
        Result.of_rounds("measured gain", gains, SHARE_OF_PREDICTED * modelled, "%", at_least=True),
        Result("steps with another loss", differing, 0, "steps"),
        Result("roles other than the mesh's", float(ROLES not in tagged.output()), 0, "jobs"),
    ]
    if launch.backend == "nccl" and launch.protocol is None:
        doubled = replace(PLAN, dense_gradients=2 * PLAN.dense_gradients, expert_gradients=2 * PLAN.expert_gradients)
        fair, ordered = predicted(doubled, RATE)
        results.append(Result("modelled gain with LL's doubled gradients", 100 * (fair / ordered - 1), None, "%"))
    return results


def compared(bed: Testbed, folder: Path, launch: Launch, rounds: int) -> list[Result]:
    """Returns what the job itself reports. Raises RuntimeError."""
    job = _started(bed, folder, launch, 2, [f"--hermod-compare={rounds}"])
    job.await_step(Trial(rounds).last_step + 2)
    if not (said := re.search(r"hermod: .* was measured .* is (\S+) times .*", job.output())):
        raise RuntimeError(f"the job reports no gain: see {job.folder}")
    print(said[0])
    return [Result("gain that --hermod-compare reports", 100 * (float(said[1]) - 1), None, "%")]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if it cannot run here."""
    made = parser(__doc__)
    made.add_argument("--backend", choices=BACKENDS, default="host", help="host memory, or NVIDIA's NCCL")
    made.add_argument("--compare", action="store_true", help="let one job measure its gain by itself")
    made.add_argument("--one-queue", action="store_true", help="give each GPU one hardware queue")
    made.add_argument("--simple", action="store_true", help="let NCCL use only its Simple protocol")
    given = made.parse_args()
    if (given.one_queue or given.simple) and given.backend != "nccl":
        made.error("--one-queue and --simple need --backend nccl")
    if reason := lacking(given.backend):
        print(reason, file=sys.stderr)
        return 2
    machine, folder, rounds = describe(), Path(tempfile.mkdtemp(prefix="hermod-")), 2 if given.quick else 5
    print(in_words(machine), flush=True)
    queues, protocol = 1 if given.one_queue else DEFAULT_QUEUES, "Simple" if given.simple else None
    launch = Launch(range(PLAN.ranks), given.backend, queues=queues, protocol=protocol)
    try:
        with Testbed(PLAN.ranks, 1, RATE / SLOWER[given.backend], priorities=True, burst=BURST) as bed:
            results = (compared if given.compare else measure)(bed, folder, launch, rounds)
    except RuntimeError as error:
        print(error, file=sys.stderr)
        return 2
    shutil.rmtree(folder, ignore_errors=True)
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
