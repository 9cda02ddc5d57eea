"""How soon the leader names a slow GPU in simulated 3-D jobs, and what a round costs it.

With --recorded, it replays the jobs AR, SE and ST of ByteDance's StragglerAnalysis instead. The folder has a file
straggler-steps.csv with the columns job, step, stage, dp_rank, forward_ms, backward_ms, reduce_scatter_ms,
all_gather_ms and step_ms.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.harness import Result, describe, finish, parser
from benchmarks.watching.timed_jobs import Outcome, recorded, three_d
from theseus_py.stragglers.analysis import Analysis
from theseus_py.stragglers.timeline import ROW

RANKS, STEPS = 16384, 30
AUTHORS_CAUSES: dict[str, set[tuple[str, tuple[int, ...]]]] = {
    "AR": {("late", (0,))},
    "SE": {("uneven_work", ()), ("long_stage", tuple(range(32, 40)))},
    "ST": {("long_stage", (6, 7))},
}


def replays(folder: Path) -> Iterator[Result]:
    """Prints each job's last findings. All that was found at any time must be its authors' causes."""
    for name, causes in AUTHORS_CAUSES.items():
        outcome = Outcome(recorded(folder / "straggler-steps.csv", name))
        for each in {each.key: each for _, each in outcome.told}.values():
            print(f"{name}, {each.severity}: {each.text}")
        found = {(kind, ranks) for kind, _, ranks in outcome.causes}
        yield Result(f"{name}: missing or further causes", len(found ^ causes), 0, "causes")


def _slow_gpu(seed: int) -> tuple[float, int]:
    slow = seed % 32
    job = three_d((4, 4, 2), STEPS, lambda _: np.where(np.arange(32) == slow, 1.1, 1), seed)
    faults = [(steps, each.ranks) for steps, each in Outcome(job, RANKS).told if each.severity == "fault"]
    steps = min((steps for steps, ranks in faults if ranks == (slow,)), default=np.inf)
    return steps, len({ranks for _, ranks in faults} - {(slow,)})


def naming(seeds: int) -> Iterator[Result]:
    """The ranks send as few rows as in the largest job."""
    steps, others = zip(*map(_slow_gpu, range(seeds)), strict=True)
    yield Result("naming a GPU that is 10 % slow, median", median(steps), 20, "steps")
    yield Result("naming it, at worst", max(steps), 20, "steps")
    yield Result("healthy ranks named", sum(others), 0, "ranks")


def round_time() -> Result:
    """The rows are those of 256 simulated ranks, copied with other communicators, and come from hosts of 8 ranks."""
    analysis, times = Analysis(), []
    for steps, sent in three_d((4, 8, 8), 16, lambda _: 1.0).rounds(RANKS):
        one = np.frombuffer(b"".join(sent.values()), ROW)
        rows, copy = np.tile(one, RANKS // 256), np.arange(RANKS // 256, dtype=np.uint32).repeat(len(one))
        is_call = rows["call"] != 0
        rows["call"] += copy * is_call
        rows["communicator"] += (copy << 20) * is_call
        rows["rank"] += copy * 256 * ~is_call
        rows["process"] += copy * 256
        pulses = [(str(host), each.tobytes()) for host, each in enumerate(np.array_split(rows, RANKS // 8))]
        began = time.process_time()
        for host, pulse in pulses:
            analysis.take(host, pulse)
        analysis.round(1.0, steps, {})
        times.append(time.process_time() - began)
    return Result(f"a round at {RANKS} ranks, mean", 1e3 * float(np.mean(times[5:-1])), 10, "ms")


def main() -> int:
    """Entry point."""
    made = parser(__doc__)
    made.add_argument("--recorded", type=Path, metavar="FOLDER", help="replay the real jobs in this folder")
    given = made.parse_args()
    if given.recorded and not (given.recorded / "straggler-steps.csv").is_file():
        made.error(f"{given.recorded} has no straggler-steps.csv")
    results = replays(given.recorded) if given.recorded else [*naming(3 if given.quick else 32), round_time()]
    return finish(given, describe(), list(results))


if __name__ == "__main__":
    sys.exit(main())
