"""Drawn runs of the scoreboard's programs under `theseus run`, while Theseus's own parts are disturbed (emulated).

Each run must end with the losses and gradient norms of NCCL alone, bit for bit. A job runs several programs one after
the other, and draws a disturbance at the first step of each. That may last into the following ones.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.rigs import disturb
from benchmarks.rigs.steps import Program, Step, differences
from benchmarks.rigs.training import HOSTS, THESEUS_RUN, Training, lacking, script_of
from benchmarks.scoreboard.board import ROWS

STEPS = 6
SECONDS = (1, 3, 15)  # the last is beyond THESEUS_HEARTBEAT_TIMEOUT
_SMALL_DISK = """mkdir "$THESEUS_STATE_DIR/disk" && export THESEUS_STATE_DIR=$THESEUS_STATE_DIR/disk &&
mount -t tmpfs -o size=16m,mode=700 tmpfs "$THESEUS_STATE_DIR" || exit
[ "$0" = empty ] || cat /dev/zero >"$THESEUS_STATE_DIR/filler" 2>/dev/null
THESEUS_RECORD_DIR=$THESEUS_STATE_DIR/records exec "$@"
"""


@dataclass(frozen=True)
class Outcome:
    """`was_hit`: the disturbance began before the last step ended. `harm`: empty for a run with NCCL's values."""

    what: str
    was_hit: bool
    harm: str


def on_nccl(programs: Sequence[Program]) -> dict[str, list[Step]]:
    """Returns by name the steps on NCCL alone."""
    with Training(programs[0].gpus) as job:
        job.on_gpus(script_of(*programs), launcher=[])
        job.finish()
        return {each.name: job.steps(each) for each in programs}


def disturbed_job(programs: Sequence[Program], expected: dict[str, list[Step]], seed: int) -> list[Outcome]:
    """Returns one outcome for each program. In every fifth job the disks are full from the start."""
    draw = random.Random(seed)
    kinds = draw.sample(list(disturb.KINDS), len(programs))
    plan = [
        (each, kind, draw.randrange(HOSTS), draw.choice(SECONDS)) for each, kind in zip(programs, kinds, strict=True)
    ]
    started, failure = {}, ""
    with Training(programs[0].gpus) as job:
        job.on_gpus(script_of(*programs), ["sh", "-c", _SMALL_DISK, "empty" if seed % 5 else "full", *THESEUS_RUN])
        try:
            for program, kind, host, seconds in plan:
                job.until(partial(job.steps, program))
                started[program] = job.bed.start(
                    host, disturb.command_of(kind, seconds, job.folder / f"{program.name}.hit")
                )
            job.finish(120)
        except AssertionError as error:
            failure = str(error)
        outcomes = []
        for program, kind, host, seconds in plan:
            steps = job.steps(program)
            wrong = (
                differences(steps, expected[program.name], 0) if len(steps) == program.steps else ["steps are missing"]
            )
            was_hit = program in started and started[program].wait(60) == 0
            was_hit = was_hit and float((job.folder / f"{program.name}.hit").read_text()) < steps[-1].end
            what = f"seed {seed}, {program.name}: {kind} on host {host} for {seconds} s"
            outcomes.append(Outcome(what, was_hit, failure or "; ".join(wrong)))
    return outcomes


def main() -> int:
    """Entry point: 0, 1 if --check and a run was harmed, 2 if the benchmark could not run."""
    made = parser(__doc__)
    made.add_argument("--runs", type=int, help="at least so many with a disturbance; 100, or 1 with --quick")
    made.add_argument("--seed", type=int, default=1, help="of the first job")
    given = made.parse_args()
    if (why := lacking()) is not None:
        print(why, file=sys.stderr)
        return 2
    machine = describe()
    print(f"{in_words(machine)}; emulated GPUs and hosts")
    wanted, seed = given.runs or (1 if given.quick else 100), given.seed
    expected: dict[str, list[Step]] = {}
    outcomes: list[Outcome] = []
    while sum(each.was_hit for each in outcomes) < wanted and len(outcomes) < 2 * wanted:
        # Megatron-Core needs more GPUs, and so has jobs of its own.
        programs = [Program(name, STEPS) for name in ROWS if (name == "megatron") == (seed % 4 == 0)]
        if programs[0].name not in expected:
            expected |= on_nccl(programs)
        for each in (of_job := disturbed_job(programs, expected, seed)):
            print(f"{each.what}{'' if each.was_hit else ' (missed)'}: {'HARMED' if each.harm else 'right'}", flush=True)
        for harm in {each.harm for each in of_job} - {""}:
            print(harm, flush=True)
        outcomes += of_job
        seed += 1
    results = [
        Result("disturbed runs", sum(each.was_hit for each in outcomes), wanted, "runs", at_least=True),
        Result("runs that did not end with NCCL's losses", sum(bool(each.harm) for each in outcomes), 0, "runs"),
    ]
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
