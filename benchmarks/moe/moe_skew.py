"""Uneven all-to-all under skew, on a virtual cluster whose ranks have their own NICs, against the bound of the hosts.

Every load runs as the dispatch of a mixture-of-experts layer, where receivers are skewed, and as its combine, where
senders are. The variants take turns: `direct` never relays, `published` switches by a policy at a published skew of
1.4, `measured` is the default, and `grouped` is the default for a group of sends and receives.
"""

from __future__ import annotations

import argparse
import random
import signal
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.harness import Result, describe, finish, format_size, format_time, in_words, parse_size, parser, table
from benchmarks.healing.nic_job import JobError, NicJob
from benchmarks.healing.nic_variants import agent_command
from benchmarks.moe.loads import Load, bound_seconds, inside_hosts, of_sample, one_hot_rank, spread_over_skew
from benchmarks.moe.traces import read_trace
from theseus_common.files import naming
from theseus_py.testbed import Shape, missing
from theseus_py.testbed.shape import parse_rate

BOUND_TARGET = 1.1
PAPER_SKEW, PAPER_GAIN = 2.2, 1.73
EVEN_TARGET = 1.03
DIRECT, PUBLISHED, MEASURED, GROUPED = VARIANTS = ("direct", "published", "measured", "grouped")
PHASES = ("dispatch", "combine")

Times = dict[tuple[Load, str, str], list[float]]  # by load, phase and variant


def arguments() -> argparse.Namespace:
    """The flags, checked."""
    flags = parser(__doc__)
    flags.add_argument(
        "--trace",
        type=Path,
        action="append",
        default=[],
        metavar="CSV",
        help="also run loads of this file, with columns rank or expert, and tokens or token_num; may be repeated",
    )
    flags.add_argument("--list", action="store_true", help="only show the loads and their bounds")
    flags.add_argument("--hosts", type=int, default=2, help="virtual hosts")
    flags.add_argument("--ranks-per-host", type=int, default=4, help="each has its own NIC")
    flags.add_argument("--rate", default="100mbit", help="of a NIC")
    flags.add_argument("--bytes", default="8M", help="what each rank dispatches")
    flags.add_argument("--rounds", type=int, help="runs of each cell; 5, or 3 with --quick")
    given = flags.parse_args()
    given.rounds = (3 if given.quick else 5) if given.rounds is None else given.rounds
    if given.hosts < 2 or given.ranks_per_host < 2 or given.rounds < 1:
        flags.error("--hosts and --ranks-per-host must be at least 2, and --rounds at least 1")
    try:
        given.bytes, given.rate = parse_size(given.bytes, minimum=64 << 10), parse_rate(given.rate)
        given.shape = Shape(given.hosts, given.ranks_per_host, given.rate)
    except ValueError as error:
        flags.error(str(error))
    if given.rate is None:
        flags.error("--rate none has no bound: give a rate, e.g. 100mbit")
    return given


def chosen_loads(given: argparse.Namespace) -> list[Load]:
    """The made-up loads, then some of each trace. Raises OSError or ValueError."""
    ranks = given.hosts * given.ranks_per_host
    skews = (1, PAPER_SKEW, 2.85) if given.quick else (1, 1.05, 1.2, 1.4, 1.7, PAPER_SKEW, 2.85)
    loads = [inside_hosts(skew, given.hosts, given.ranks_per_host) for skew in skews if skew <= given.ranks_per_host]
    loads += [one_hot_rank(skew, ranks) for skew in ((PAPER_SKEW,) if given.quick else (1.4, PAPER_SKEW, 2.85))]
    for file in given.trace:
        samples = read_trace(file)
        with naming(file):
            loads += spread_over_skew([of_sample(sample, ranks) for sample in samples], 2 if given.quick else 4)
    return loads


def bound_of(given: argparse.Namespace, load: Load) -> float:
    """The same for both phases."""
    return bound_seconds(load.counts(given.bytes, combine=False), given.ranks_per_host, given.rate)


def run_once(job: NicJob, load: Load, phase: str, variant: str, size: int) -> float:
    """Returns the seconds from the first rank's call to the last rank's return. Raises JobError."""
    counts = load.counts(size, combine=phase == "combine").tolist()
    answers = job.ask({"do": phase, "counts": counts, "skew": round(load.skew, 6), "grouped": variant == GROUPED})
    if wrong := sum(answer["wrong"] for answer in answers):
        raise JobError(f"{variant}: {phase} with {load.name}: {wrong} elements are wrong")
    return float(max(answer["end"] for answer in answers) - min(answer["begin"] for answer in answers))


def measure(given: argparse.Namespace, loads: Sequence[Load]) -> Times:
    """Runs the variants in turns, in a changing order. Raises JobError."""
    times: Times = defaultdict(list)
    order = random.Random(1)
    with ExitStack() as stack:

        def start(name: str, mode: str, algorithm: str = "") -> NicJob:
            command = [sys.executable, str(Path(__file__).with_name("skew_rank.py")), mode]
            environment = {"THESEUS_AGENT": agent_command(), "THESEUS_ALGO": algorithm}
            return stack.enter_context(
                NicJob(name, given.shape, command, given.ranks_per_host, environment, own_nics=True)
            )

        jobs = {
            DIRECT: start(DIRECT, MEASURED, "AllToAllV:direct"),
            PUBLISHED: start(PUBLISHED, PUBLISHED),
            MEASURED: start(MEASURED, MEASURED),
        }
        jobs[GROUPED] = jobs[MEASURED]
        for variant, job in jobs.items():  # opens the connections
            for load in (loads[0], max(loads, key=lambda load: load.skew)):
                run_once(job, load, PHASES[0], variant, given.bytes)
        for number in range(given.rounds):
            for load in loads:
                for phase in PHASES:
                    for variant in order.sample(VARIANTS, len(VARIANTS)):
                        times[load, phase, variant].append(run_once(jobs[variant], load, phase, variant, given.bytes))
            print(f"\rround {number + 1} of {given.rounds}", end="", file=sys.stderr, flush=True)
    print(file=sys.stderr)
    return times


def results_of(given: argparse.Namespace, loads: Sequence[Load], times: Times) -> list[Result]:
    """The worst cell for each target. Below 1.4 `published` is direct, so it is not held to the bound."""
    seconds: Mapping[tuple[Load, str, str], float] = {key: median(runs) for key, runs in times.items()}

    def over_direct(skew: float, variant: str) -> list[float]:
        load = inside_hosts(skew, given.hosts, given.ranks_per_host)
        return [seconds[load, phase, variant] / seconds[load, phase, DIRECT] for phase in PHASES]

    results = []
    for variant in (MEASURED, GROUPED, PUBLISHED):
        if variant != PUBLISHED:
            worst = max(seconds[load, phase, variant] / bound_of(given, load) for load in loads for phase in PHASES)
            results.append(Result(f"{variant}, worst load", worst, BOUND_TARGET, "x bound"))
        if given.ranks_per_host >= PAPER_SKEW:
            gain = 1 / max(over_direct(PAPER_SKEW, variant))
            results.append(
                Result(f"{variant}, speed at skew {PAPER_SKEW}", gain, PAPER_GAIN, "x direct", at_least=True)
            )
        results.append(Result(f"{variant}, time at skew 1", max(over_direct(1, variant)), EVEN_TARGET, "x direct"))
    return results


def compare(given: argparse.Namespace, loads: Sequence[Load]) -> int:
    """Measures and shows all cells; the exit status. Raises JobError."""
    machine = describe()
    setup = f"emulated: {given.shape.describe()}, a rank for each NIC, {format_size(given.bytes)}B a rank"
    print(f"{in_words(machine)}; {setup}; medians of {given.rounds}")
    times = measure(given, loads)
    rows = [
        [
            f"{load.name}: {phase}",
            f"{load.skew:.2f}",
            format_time(bound_of(given, load)),
            *(f"{median(times[load, phase, variant]) / bound_of(given, load):.3f}" for variant in VARIANTS),
        ]
        for load in loads
        for phase in PHASES
    ]
    print(f"\n{table(['time over the bound', 'skew', 'bound', *VARIANTS], rows)}\n")
    samples = [
        {"load": load.name, "weights": load.weights, "phase": phase, "variant": variant, "seconds": seconds}
        for (load, phase, variant), seconds in times.items()
    ]
    return finish(given, machine, results_of(given, loads, times), setup=setup, samples=samples)


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    given = arguments()
    try:
        loads = chosen_loads(given)
    except (OSError, ValueError) as error:
        print(f"cannot use the trace: {error}", file=sys.stderr)
        return 2
    if given.list:
        rows = [[load.name, f"{load.skew:.3f}", format_time(bound_of(given, load))] for load in loads]
        print(table(["load", "skew", "bound"], rows))
        return 0
    try:
        if lacking := missing(priorities=False):
            raise JobError("\n".join(lacking))
        return compare(given, loads)
    except JobError as error:
        print(error, file=sys.stderr)
        return 2
