"""What Theseus adds to a healthy step of a scoreboard's program, and which of its parts adds it (emulated).

Four jobs take turns, and the others are paused meanwhile. Two run on NCCL alone, so their ratio shows the noise.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.rigs.steps import Step
from benchmarks.rigs.training import THESEUS_RUN, Training, lacking, script_of
from benchmarks.scoreboard.board import NIC_RATE, ROWS, WARM_UP, Row
from benchmarks.scoreboard.jobs import NEAR_NCCL
from theseus_py.testbed import TestbedError

LAUNCHERS = {
    "NCCL": [],
    "Theseus": THESEUS_RUN,
    "NCCL again": [],
    "Theseus without agents": ["env", "THESEUS_AGENT=off", *THESEUS_RUN],
}
TURN_STEPS = 7


class Turn(NamedTuple):
    """The seconds of a step, and the cores that the agents and all other processes have kept busy."""

    step: float
    agents: float
    others: float


class PausedJob:
    """A job that runs only in its turns."""

    def __init__(self, job: Training, row: Row, launcher: list[str]) -> None:
        self._job, self._program = job, replace(row.program, steps=1000)
        job.on_gpus(script_of(self._program), launcher, row.flops)
        self._advance(3 * WARM_UP)  # the agents start meanwhile
        self.signal(signal.SIGSTOP)

    def _processes(self) -> dict[int, tuple[bool, float]]:
        """Returns by process id whether it is an agent, and its CPU seconds."""
        found = {}
        for folder in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # it may end meanwhile
                if f"THESEUS_STATE_DIR={self._job.folder}/".encode() in (folder / "environ").read_bytes():
                    ticks = sum(map(int, (folder / "stat").read_bytes().rpartition(b")")[2].split()[11:13]))
                    is_agent = b"theseus_py.agent" in (folder / "cmdline").read_bytes()
                    found[int(folder.name)] = is_agent, ticks / os.sysconf("SC_CLK_TCK")
        return found

    def steps(self) -> list[Step]:
        """Returns those so far."""
        return self._job.steps(self._program)

    def output(self) -> list[str]:
        """Returns the lines that its hosts have printed."""
        return [line for _, line in self._job.lines]

    def signal(self, number: int) -> None:
        """Signals all its processes."""
        for pid in self._processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def _advance(self, steps: int) -> tuple[float, float, float]:
        """Returns when the last of so many more steps ended, and the CPU seconds of the agents and of the others."""
        due = len(self.steps()) + steps
        self._job.until(lambda: len(self.steps()) >= due)
        used = self._processes().values()
        agents = sum(seconds for is_agent, seconds in used if is_agent)
        return self.steps()[due - 1].end, agents, sum(seconds for _, seconds in used) - agents

    def turn(self) -> Turn:
        """Lets it make some steps."""
        self.signal(signal.SIGCONT)
        before, after = self._advance(WARM_UP), self._advance(TURN_STEPS)
        self.signal(signal.SIGSTOP)
        seconds, agents, others = (late - early for early, late in zip(before, after, strict=True))
        return Turn(seconds / TURN_STEPS, agents / seconds, others / seconds)


@contextlib.contextmanager
def started(row: Row, launchers: Mapping[str, list[str]]) -> Iterator[dict[str, PausedJob]]:
    """Starts the program behind each launcher. Raises AssertionError and TestbedError."""
    with contextlib.ExitStack() as stack:
        jobs = {}
        for name, launcher in launchers.items():
            jobs[name] = PausedJob(stack.enter_context(Training(row.program.gpus, NIC_RATE)), row, launcher)
            stack.callback(jobs[name].signal, signal.SIGCONT)
        yield jobs


def in_turns(jobs: dict[str, PausedJob], rounds: int) -> list[dict[str, Turn]]:
    """Returns each round's turns. Raises AssertionError."""
    return [{name: jobs[name].turn() for name in (reversed(jobs) if n % 2 else jobs)} for n in range(rounds)]


def results_of(rounds: list[dict[str, Turn]]) -> list[Result]:
    """Compares the turns of each round."""
    results = []
    for name in list(LAUNCHERS)[1:]:
        ratios = [each[name].step / each["NCCL"].step for each in rounds]
        results.append(Result.of_rounds(f"step: {name}", ratios, NEAR_NCCL if name == "Theseus" else None, "x NCCL"))
    loads = {
        "the job on NCCL": [each["NCCL"].others for each in rounds],
        "the job under Theseus": [each["Theseus"].others for each in rounds],
        "its two agents": [each["Theseus"].agents for each in rounds],
    }
    return results + [Result.of_rounds(f"CPU: {name}", cores, None, "cores") for name, cores in loads.items()]


def main() -> int:
    """Entry point: 0, 1 if --check and the target is missed, 2 if the benchmark could not run."""
    made = parser(__doc__)
    made.add_argument("--row", choices=ROWS, default="fsdp", help="the program")
    given = made.parse_args()
    if (why := lacking()) is not None:
        print(why, file=sys.stderr)
        return 2
    machine = describe()
    print(f"{in_words(machine)}; emulated GPUs and NICs", flush=True)
    try:
        with started(ROWS[given.row], LAUNCHERS) as jobs:
            rounds = in_turns(jobs, 2 if given.quick else 6)
    except (AssertionError, TestbedError) as error:
        print(error, file=sys.stderr)
        return 2
    return finish(given, machine, results_of(rounds))


if __name__ == "__main__":
    sys.exit(main())
