"""The time of a whole DDP and FSDP2 training step on Theseus, over that on gloo.

Two ranks train a transformer of 13 million parameters, on one host and on two emulated hosts that talk over loopback
TCP. The backends take turns in the same processes. The third of them, "fake", moves no data: its step is the floor, and
the CPU time that another uses beyond it is taken from the computation, spinning and thread hand-offs included.

DDP also runs on two virtual hosts with paced NICs, where the wire is the limit and not the kernel's copies.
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
from benchmarks.healing.nic_caps import allowed_seconds
from benchmarks.peers.catalog import KEEP_HEAP, start_ranks
from theseus_py.testbed import JobFailed, Testbed, TestbedError, missing

RANK = Path(__file__).with_name("training_step.py")
# By the number of hosts.
TARGETS = {"DDP": {1: 0.75, 2: 1.0}, "DDP with shared buckets": {1: 0.75}, "FSDP2": {1: 0.5, 2: 0.7}}
PACED_RATE = 2e9  # bits per second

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


def on_paced_nics(rounds: int) -> list[Result]:
    """Returns DDP's ratios. Raises JobFailed and TestbedError."""
    with tempfile.TemporaryDirectory() as folder, Testbed(hosts=2, nics=1, rate=PACED_RATE) as bed:
        bed.launch([sys.executable, str(RANK), folder, str(rounds), "DDP"], environment=KEEP_HEAP).wait()
        times = json.loads(Path(folder, "times.json").read_text())["DDP"]
        wire = allowed_seconds("all_reduce", int(Path(folder, "bytes").read_text()), 2, 1, PACED_RATE)
    name = "DDP on paced NICs"
    over_wire = [seconds / wire for seconds in times["theseus"]["step"]]
    limit = Result.of_rounds(f"{name}: over the gradients' time on the wire", over_wire, None, "x")
    return [*judge(name, times, 1.0), limit]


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
    rounds = 3 if given.quick else 16
    for hosts, where in ((1, "one host"), (2, "two hosts")):
        try:
            by_wrapper = measure(hosts, rounds)
        except subprocess.CalledProcessError as error:
            print(f"the job ended with status {error.returncode}; its output is above", file=sys.stderr)
            return 2
        for wrapper, times in by_wrapper.items():
            results += judge(f"{wrapper} on {where}", times, TARGETS[wrapper][hosts])
    try:
        if lacking := missing():
            print(f"left out: paced NICs: {'; '.join(lacking)}")
        else:
            results += on_paced_nics(rounds)
    except (JobFailed, TestbedError) as error:
        print(error, file=sys.stderr)
        return 2
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
