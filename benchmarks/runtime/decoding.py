"""Tokens a second of examples/10_generate.py on Theseus over those on gloo, on one host and on two emulated ones.

Both jobs run the same script on three ranks, and answer each question in turn. Their answers must be equal.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
from collections import deque
from pathlib import Path
from statistics import median

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.peers.start_ranks import place
from theseus_common.supervisor import RankFailed, Supervisor
from theseus_py.spawn import free_port

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "10_generate.py"
RANKS = 3
TARGET = 1.5
THESEUS = [sys.executable, "-c", "from theseus_py.cli import main; main()"]
LAUNCHERS = {"theseus": [*THESEUS, "run", "--replace-gloo", "--"], "gloo": []}
QUESTIONS = ("Why is the sky blue?", "How do I boil an egg?", "What is a prime number?", "Describe the sea.")
_SPEED = re.compile(r"\[\d+ tokens, ([\d.]+) a second\]")


class Job:
    """The example's ranks on one backend."""

    def __init__(self, backend: str, hosts: int, arguments: list[str]) -> None:
        self._ranks = Supervisor()
        self._lines: deque[str] = deque()
        reading, writing = os.pipe()
        self._questions = os.fdopen(writing, "w", buffering=1)
        shared = {"WORLD_SIZE": str(RANKS), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        shared |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
        for rank in range(RANKS):
            self._ranks.start(
                [*LAUNCHERS[backend], sys.executable, str(EXAMPLE), *arguments],
                capture=["stdout"],
                on_line=self._lines.append,
                stdin=reading if rank == 0 else subprocess.DEVNULL,
                env={**os.environ, **shared, **place(rank, RANKS, hosts), "RANK": str(rank), "LOCAL_RANK": str(rank)},
                start_new_session=True,  # as under torchrun
            )
        os.close(reading)

    def ask(self, question: str) -> tuple[str, float]:
        """Returns the answer and its tokens a second. Raises RankFailed."""
        self._lines.clear()
        print(question, file=self._questions)
        while not (speed := self._lines and _SPEED.fullmatch(self._lines[-1].strip())):
            self._ranks.pump(1)
            if failed := self._ranks.first_failure():
                raise RankFailed(failed.number, failed.exit_reason())
        return "\n".join(list(self._lines)[:-1]), float(speed[1])

    def close(self) -> None:
        """Lets the ranks end, and kills those that do not."""
        self._questions.close()
        self._ranks.wait_until(lambda: not self._ranks.running(), 30)
        self._ranks.close()


def compare(hosts: int, rounds: int, arguments: list[str]) -> list[Result]:
    """The first round warms up. Raises RankFailed."""
    speeds: dict[str, list[float]] = {backend: [] for backend in LAUNCHERS}
    different = 0
    with contextlib.ExitStack() as stack:
        jobs = {name: stack.enter_context(contextlib.closing(Job(name, hosts, arguments))) for name in LAUNCHERS}
        for number in range(rounds + 1):
            order = sorted(jobs, reverse=number % 2 == 0)
            answers = {name: jobs[name].ask(QUESTIONS[number % len(QUESTIONS)]) for name in order}
            different += answers["theseus"][0] != answers["gloo"][0]
            for name, (_, speed) in answers.items():
                speeds[name] += [speed] if number > 0 else []
    where = "one host" if hosts == 1 else "two hosts"
    print(f"{where}, tokens a second: " + ", ".join(f"{name} {median(each):.1f}" for name, each in speeds.items()))
    ratios = [ours / theirs for ours, theirs in zip(speeds["theseus"], speeds["gloo"], strict=True)]
    return [
        Result.of_rounds(f"{where}: tokens a second over gloo's", ratios, TARGET, "x", at_least=True),
        Result(f"{where}: answers that differ", different, 0, "answers"),
    ]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if a job failed."""
    options = parser(__doc__)
    options.add_argument("--model", help="instead of the example's: a name on the hub, or a folder")
    given = options.parse_args()
    arguments = ["--tokens", "8" if given.quick else "16", *(["--model", given.model] if given.model else [])]
    machine = describe()
    print(in_words(machine), flush=True)
    try:
        results = [each for hosts in (1, 2) for each in compare(hosts, 1 if given.quick else 5, arguments)]
    except RankFailed as error:
        print(f"{error}; its output is above", file=sys.stderr)
        return 2
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
