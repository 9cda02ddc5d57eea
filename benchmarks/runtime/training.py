"""The time of a whole DDP and FSDP2 training step on Theseus, over that on gloo.

Two ranks train a transformer of 13 million parameters, on one host and on two emulated hosts that talk over loopback
TCP. The backends take turns in the same processes. The third of them, "fake", moves no data: its step is the floor, and
the CPU time that another uses beyond it is taken from the computation, spinning and thread hand-offs included.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.harness import Result, describe, finish, format_time, in_words, parser
from benchmarks.peers.catalog import KEEP_HEAP, start_ranks

RANK = Path(__file__).with_name("training_step.py")
# By the number of hosts.
TARGETS = {"DDP": {1: 0.75, 2: 0.9}, "DDP with shared buckets": {1: 0.75}, "FSDP2": {1: 0.5, 2: 0.7}}

# Seconds of each round, by backend and clock ("step" or "CPU").
Times = dict[str, dict[str, list[float]]]


def measure(hosts: int, rounds: int) -> dict[str, Times]:
    """Returns rank 0's times by wrapper. Raises CalledProcessError."""
    environment = {**os.environ, **KEEP_HEAP, "THESEUS_BENCH_HOSTS": str(hosts), "GLOO_SOCKET_IFNAME": "lo"}
    wrappers = [wrapper for wrapper, targets in TARGETS.items() if hosts in targets]
    with tempfile.TemporaryDirectory() as folder:
        command = start_ranks(2, "free", sys.executable, str(RANK), folder, str(rounds), *wrappers)
        subprocess.run(command, env=environment, check=True)
        return dict(json.loads(Path(folder, "times.json").read_text()))


def judge(name: str, times: Times, target: float) -> list[Result]:
    """Prints the medians, and returns the ratios."""

    def over_gloo(backend: str) -> list[float]:
        return [own / gloo for own, gloo in zip(times[backend]["step"], times["gloo"]["step"], strict=True)]

    for backend, clocks in times.items():
        print(f"{name}, {backend}: " + ", ".join(f"{what} {format_time(median(clocks[what]))}" for what in clocks))
    taken = {backend: median(clocks["CPU"]) - median(times["fake"]["CPU"]) for backend, clocks in times.items()}
    return [
        Result.of_rounds(f"{name}: step over gloo's", over_gloo("theseus"), target, "x"),
        Result.of_rounds(f"{name}: floor over gloo's step", over_gloo("fake"), None, "x"),
        Result(f"{name}: CPU time taken over gloo's", taken["theseus"] / taken["gloo"], None, "x"),
    ]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if a job failed."""
    given = parser(__doc__).parse_args()
    machine = describe()
    print(in_words(machine), flush=True)
    results = []
    for hosts, where in ((1, "one host"), (2, "two hosts")):
        try:
            by_wrapper = measure(hosts, 3 if given.quick else 16)
        except subprocess.CalledProcessError as error:
            print(f"the job ended with status {error.returncode}; its output is above", file=sys.stderr)
            return 2
        for wrapper, times in by_wrapper.items():
            results += judge(f"{wrapper} on {where}", times, TARGETS[wrapper][hosts])
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
