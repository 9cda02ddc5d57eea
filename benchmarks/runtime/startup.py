"""How long ranks need from ncclCommInitRank to the end of their first all-reduce, in C, on one machine.

The processes are up already, and new for every repetition: everything that a process does once is counted. The clock
starts when the last rank is about to call, and stops when the last one has its result. The limit is the CPU time
of all ranks, divided among the cores.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import median

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.native.programs import NativeFailed, build, output_of
from benchmarks.peers import ours
from benchmarks.peers.install import InstallError

TARGETS = {4: 0.005, 64: 1.0}
OTHER = "other"
Samples = dict[str, list[dict[str, float]]]  # by build


def measure(programs: Mapping[str, Path], ranks: int, repetitions: int) -> Samples:
    """The builds take turns, and alternate in going first."""
    samples: Samples = {name: [] for name in programs}
    for repetition in range(repetitions):
        for name in sorted(programs, reverse=repetition % 2 == 1):
            ((seconds, ready, cpu),) = output_of([str(programs[name]), str(ranks), "1"])
            samples[name].append({"seconds": float(seconds), "ready": float(ready), "cpu": float(cpu)})
    return samples


def results_of(ranks: int, samples: Samples) -> Iterator[Result]:
    """Our time, its limit, and its ratio to the other build's if there is one."""
    times = {name: [sample["seconds"] * 1e3 for sample in its] for name, its in samples.items()}
    ready = median(sample["ready"] for sample in samples[ours.NAME])
    name = f"{ranks} ranks, first all-reduce done (ready {ready * 1e3:.3g} ms)"
    yield Result.of_rounds(name, times[ours.NAME], TARGETS[ranks] * 1e3, "ms")
    cores = min(ranks, len(os.sched_getaffinity(0)))
    limits = [sample["cpu"] * 1e3 / cores for sample in samples[ours.NAME]]
    yield Result.of_rounds(f"CPU time of {ranks} ranks over the cores", limits, None, "ms")
    if OTHER in times:
        ratios = [own / other for own, other in zip(times[ours.NAME], times[OTHER], strict=True)]
        name = f"our time over the other's {median(times[OTHER]):.3g} ms, {ranks} ranks"
        yield Result.of_rounds(name, ratios, 1.03, "x")


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    made = parser(__doc__)
    made.add_argument("--repetitions", type=int, help="15 if not given, and 5 with --quick")
    made.add_argument("--theseus", type=Path, metavar="FOLDER", help="holds include/nccl.h and lib/libnccl.so.2")
    made.add_argument("--other", type=Path, metavar="FOLDER", help="the same of another build, to measure in turns")
    given = made.parse_args()
    repetitions = given.repetitions or (5 if given.quick else 15)
    machine = describe()
    print(in_words(machine) + f"; medians of {repetitions}")
    try:
        folders = {ours.NAME: ours.find(given.theseus)} | ({OTHER: ours.find(given.other)} if given.other else {})
        programs = {name: build(f"startup_{name}", ("startup.c", "ranks.c"), its) for name, its in folders.items()}
        samples = {ranks: measure(programs, ranks, repetitions) for ranks in TARGETS}
    except (ours.NotBuilt, InstallError, NativeFailed) as error:
        print(error, file=sys.stderr)
        return 2
    results = [result for ranks, its in samples.items() for result in results_of(ranks, its)]
    details = {ranks: its[ours.NAME] for ranks, its in samples.items()}
    return finish(given, machine, results, samples=details)


if __name__ == "__main__":
    sys.exit(main())
