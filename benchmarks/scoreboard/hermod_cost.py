"""What `theseus run --hermod` does to the scoreboard's programs: their roles, values and steps (emulated).

Each program runs on NVIDIA's NCCL under `theseus run`, with the option and without. The two jobs take turns.
As on the scoreboard, each GPU has one hardware queue, on which a tag's write can delay the most.
"""

from __future__ import annotations

import sys

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.rigs.cluster import THESEUS
from benchmarks.rigs.steps import differences
from benchmarks.rigs.training import THESEUS_RUN, lacking
from benchmarks.scoreboard.board import ROWS
from benchmarks.scoreboard.healthy_step import in_turns, started
from theseus_py.testbed import TestbedError

LAUNCHERS = {"plain": THESEUS_RUN, "hermod": [*THESEUS, "run", "--hermod", "--"]}
MOST_COST = 1  # percent
_CARRIES = "the net plugin carries"
_ALL, _NONE = "[0, 1, 2, 3]", "no group of several ranks has a known role; name them with hermod.bind"
#: How rank 0's report must end, by the programs' configurations. Two only call collectives by hand.
ROLES = {
    "ddp": f"groups: dp {_ALL}",
    "fsdp": f"groups: param {_ALL}",
    "fsdp_bf16": f"groups: param {_ALL}",
    "hsdp": "groups: dp [0, 2], param [0, 1]",
    "tp_fsdp": "groups: param [0, 2]",
    "pipeline": f"groups: pp {_ALL}",
    "moe": _NONE,
    "llama": f"groups: dp {_ALL}",
    "trainer": f"groups: dp {_ALL}",
    "megatron": "groups: dp [0, 4], pp [0, 2]",
    "graph": _NONE,
}


def measure(row: str, rounds: int) -> list[Result]:
    """Raises AssertionError and TestbedError."""
    with started(ROWS[row], LAUNCHERS) as jobs:
        costs = [100 * (each["hermod"].step / each["plain"].step - 1) for each in in_turns(jobs, rounds)]
        plain, tagged = (jobs[name].steps() for name in LAUNCHERS)
        said = [line for line in jobs["hermod"].output() if line.startswith("hermod: ")]
        if not all(any(_CARRIES in line for line in job.output()) for job in jobs.values()):
            raise AssertionError("a job has not got the net plugin, which applies the tags")
    print(row, *said, flush=True)
    return [
        Result.of_rounds(f"{row}: added to a step", costs, MOST_COST, "%"),
        Result(f"{row}: other losses or gradient norms", len(differences(tagged[: len(plain)], plain, 0)), 0, "values"),
        Result(f"{row}: other roles", float(len(said) != 1 or not said[0].endswith(ROLES[row])), 0, "jobs"),
    ]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    made = parser(__doc__)
    made.add_argument("--rows", nargs="+", choices=ROWS, help="all if not given; with --quick, ddp")
    given = made.parse_args()
    if (why := lacking()) is not None:
        print(why, file=sys.stderr)
        return 2
    machine, rows = describe(), given.rows or (["ddp"] if given.quick else ROWS)
    print(f"{in_words(machine)}; emulated GPUs and NICs", flush=True)
    results, failed = list[Result](), False
    for row in rows:
        try:
            results += measure(row, 2 if given.quick else 5)
        except (AssertionError, TestbedError) as error:
            print(f"{row}: {error}", file=sys.stderr)
            failed = True
    return max(finish(given, machine, results), 2 * failed)


if __name__ == "__main__":
    sys.exit(main())
