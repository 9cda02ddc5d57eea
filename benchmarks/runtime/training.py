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
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from statistics import median

from benchmarks.harness import Result, describe, finish, format_time, in_words, parser
from benchmarks.healing.nic_caps import allowed_seconds
from benchmarks.peers import ours
from benchmarks.peers.catalog import KEEP_HEAP, start_ranks
from theseus_py.testbed import JobFailed, Testbed, TestbedError, missing

RANK = Path(__file__).with_name("training_step.py")
# By the number of hosts.
TARGETS = {"DDP": {1: 0.75, 2: 1.0}, "DDP with shared buckets": {1: 0.75}, "FSDP2": {1: 0.5, 2: 0.7}}
PLACES = {1: "one host", 2: "two hosts"}
OTHER_TARGET = 1.03
PACED_RATE = 2e9  # bits per second

# Seconds of each round, by backend and clock ("step" or "CPU").
Times = dict[str, dict[str, list[float]]]


def measure(hosts: int, rounds: int, packages: Mapping[str, str] | None = None) -> dict[str, Times]:
    """Returns rank 0's times by wrapper. Raises CalledProcessError."""
    environment = {**os.environ, **KEEP_HEAP, "THESEUS_BENCH_HOSTS": str(hosts), "GLOO_SOCKET_IFNAME": "lo"}
    environment |= packages or {}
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


def over_gloo(times: Times, backend: str) -> list[float]:
    """Returns each round's step over gloo's."""
    return [own / gloo for own, gloo in zip(times[backend]["step"], times["gloo"]["step"], strict=True)]


def judge(name: str, times: Times, target: float) -> list[Result]:
    """Prints the medians, and returns the ratios."""
    for backend, clocks in times.items():
        print(f"{name}, {backend}: " + ", ".join(f"{what} {format_time(median(clocks[what]))}" for what in clocks))
    floor = median(times["fake"]["CPU"])
    taken = [(seconds - floor) / (median(times["gloo"]["CPU"]) - floor) for seconds in times["theseus"]["CPU"]]
    return [
        Result.of_rounds(f"{name}: step over gloo's", over_gloo(times, "theseus"), target, "x"),
        Result.of_rounds(f"{name}: floor over gloo's step", over_gloo(times, "fake"), None, "x"),
        Result.of_rounds(f"{name}: CPU time taken over gloo's", taken, None, "x"),
    ]


def against_gloo(rounds: int) -> Iterator[Result]:
    """Raises CalledProcessError, JobFailed and TestbedError."""
    for hosts, where in PLACES.items():
        for wrapper, times in measure(hosts, rounds).items():
            yield from judge(f"{wrapper} on {where}", times, TARGETS[wrapper][hosts])
    if lacking := missing():
        print(f"left out: paced NICs: {'; '.join(lacking)}")
    else:
        yield from on_paced_nics(rounds)


def against_build(folder: Path, launches: int, rounds: int) -> Iterator[Result]:
    """Two builds cannot share a process, so a job of each runs, and they take their steps in turns.

    Raises CalledProcessError and NotBuilt.
    """
    builds = [{}, ours.packages_of(folder)]
    for hosts, where in PLACES.items():
        ratios: dict[str, list[float]] = {}
        for launch in range(launches):
            own, other = _in_turns(hosts, rounds, builds, first=launch % 2)
            for wrapper in own:
                steps = zip(own[wrapper]["theseus"]["step"], other[wrapper]["theseus"]["step"], strict=True)
                ratios.setdefault(wrapper, []).append(median(mine / theirs for mine, theirs in steps))
        for wrapper, found in ratios.items():
            yield Result.of_rounds(f"{wrapper} on {where}: our step over the other's", found, OTHER_TARGET, "x")


def _in_turns(hosts: int, rounds: int, builds: list[dict[str, str]], first: int) -> list[dict[str, Times]]:
    with tempfile.TemporaryDirectory() as pipes, ThreadPoolExecutor(2) as pool:
        for name in ("0-0", "0-1", "1-0", "1-1"):
            os.mkfifo(Path(pipes, name))
        turns = ({"THESEUS_BENCH_PIPES": pipes, "THESEUS_BENCH_TURN": str(job ^ first)} for job in (0, 1))
        jobs = [pool.submit(measure, hosts, rounds, build | turn) for build, turn in zip(builds, turns, strict=True)]
        while wait(jobs, timeout=1).not_done:
            for pipe in Path(pipes).iterdir() if any(job.done() and job.exception() for job in jobs) else ():
                os.close(os.open(pipe, os.O_RDWR))  # the other job may wait for the failed one to open it
        return [job.result() for job in jobs]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if a job failed."""
    made = parser(__doc__)
    made.add_argument("--other", type=Path, metavar="FOLDER", help="another build's theseus_py, to compare with")
    given = made.parse_args()
    machine = describe()
    print(in_words(machine), flush=True)
    launches, rounds = (1, 3) if given.quick else (6, 16)
    try:
        results = list(against_build(given.other, launches, rounds) if given.other else against_gloo(rounds))
    except subprocess.CalledProcessError as error:
        print(f"the job ended with status {error.returncode}; its output is above", file=sys.stderr)
        return 2
    except (JobFailed, TestbedError, ours.NotBuilt) as error:
        print(error, file=sys.stderr)
        return 2
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
