"""A PyTorch job with data, pipeline and expert groups on a virtual cluster, with one NIC at a tenth of its speed.

Compares the time of an iteration with what the fluid model gives for the best plans: with healing, without, and on
gloo. The ranks of a host share its NICs.
"""

from __future__ import annotations

import signal
import sys
import time
from pathlib import Path
from statistics import median

from benchmarks.harness import Result, describe, finish, format_time, in_words, parser, table
from benchmarks.healing.nic_caps import GOODPUT, Cap, capacities
from benchmarks.healing.nic_job import JobError, NicJob
from benchmarks.healing.nic_variants import ADAPTED, GLOO, Variant, known_variants
from benchmarks.moe.iteration import HOSTS, RANKS_PER_HOST, Workload, best_seconds
from theseus_py.testbed import Shape, missing

TARGET = 1.1
RATE = 100e6
BURST_SECONDS = (128 << 10) / (RATE / 8)  # of the testbed's token buckets
SHAPE = Shape(HOSTS, 4, RATE)
CAPS = (Cap(1, 2, 0.1),)
HEALTHY, SLOW = "healthy", "1 NIC at 0.1"
NAMES = {ADAPTED: "healed", "unadapted": "unhealed", GLOO: "gloo"}


def modelled(caps: tuple[Cap, ...]) -> float:
    """Returns the seconds of an iteration under the best plans."""
    left = capacities(SHAPE.hosts, SHAPE.nics, caps).sum(axis=1)
    return best_seconds(Workload(), (left * RATE / 8 * GOODPUT).tolist(), BURST_SECONDS)


def iterate(job: NicJob) -> float:
    """Returns the seconds of one iteration, from the first rank's start to the last rank's end. Raises JobError."""
    answers = job.ask({"do": "iterate"})
    if wrong := sum(answer["wrong"] for answer in answers):
        raise JobError(f"{job.name}: {wrong} tensors are wrong")
    return float(max(answer["end"] for answer in answers) - min(answer["begin"] for answer in answers))


def measure(variant: Variant, rounds: int) -> dict[str, list[float]]:
    """Returns the seconds of iterations before and after the cap. Raises JobError."""
    command = [sys.executable, str(Path(__file__).with_name("hybrid_rank.py")), variant.kind]
    with NicJob(NAMES[variant.name], SHAPE, command, RANKS_PER_HOST, variant.environment) as job:
        iterate(job)  # opens the connections
        times = {HEALTHY: [iterate(job) for _ in range(rounds)]}
        job.cap(CAPS)
        settled = time.monotonic() + variant.settle_seconds
        while time.monotonic() < settled:
            iterate(job)
        times[SLOW] = [iterate(job) for _ in range(rounds)]
    return times


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    flags = parser(__doc__)
    flags.add_argument("--only-healed", action="store_true", help="leave out the slow runs without healing and on gloo")
    given = flags.parse_args()
    known = {variant.name: variant for variant in known_variants()}
    variants = [known[name] for name in NAMES if name == ADAPTED or not given.only_healed]
    lacking = missing(priorities=False)
    if lacking := lacking + [reason for name in NAMES if (reason := known[name].missing())]:
        print("\n".join(lacking), file=sys.stderr)
        return 2
    machine = describe()
    setup = f"emulated: {SHAPE.describe()}, {RANKS_PER_HOST} ranks a host; computation is a sleep"
    print(f"{in_words(machine)}; {setup}")
    rounds, slow_rounds = (3, 1) if given.quick else (9, 3)
    try:
        times = {NAMES[each.name]: measure(each, rounds if each.name == ADAPTED else slow_rounds) for each in variants}
    except JobError as error:
        print(error, file=sys.stderr)
        return 2
    best = {HEALTHY: modelled(()), SLOW: modelled(CAPS)}
    rows = [
        [case, format_time(seconds), *(f"{median(runs[case]) / seconds:.3f}" for runs in times.values())]
        for case, seconds in best.items()
    ]
    print(f"\n{table(['iteration over the model', 'model', *times], rows)}\n")
    healed = Result(f"iteration, {SLOW}, healed", median(times[NAMES[ADAPTED]][SLOW]) / best[SLOW], TARGET, "x model")
    return finish(given, machine, [healed], setup=setup, model=best, samples=times)
