"""The time that a DDP and an FSDP2 training step spend in collectives, on Theseus and on gloo.

Two ranks train a transformer of 13 million parameters, on one host and on two emulated hosts that talk over loopback
TCP. Both backends run in the same processes, in turns. DDP is asked for shared buckets, unless DDP_DISABLE_COMM_MEM=1.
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
TARGETS = {1: 0.5, 2: 1.0}


def measure(hosts: int, rounds: int) -> dict[str, dict[str, dict[str, list[float]]]]:
    """Seconds of each round, by wrapper, backend and what was timed. Raises CalledProcessError."""
    environment = {**os.environ, **KEEP_HEAP, "THESEUS_BENCH_HOSTS": str(hosts), "GLOO_SOCKET_IFNAME": "lo"}
    environment.setdefault("DDP_DISABLE_COMM_MEM", "0")
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(
            start_ranks(2, "free", sys.executable, str(RANK), folder, str(rounds)), env=environment, check=True
        )
        return dict(json.loads(Path(folder, "times.json").read_text()))


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if a job failed."""
    given = parser(__doc__).parse_args()
    machine = describe()
    print(in_words(machine), flush=True)
    results = []
    for hosts, target in TARGETS.items():
        try:
            times = measure(hosts, 3 if given.quick else 11)
        except subprocess.CalledProcessError as error:
            print(f"the job ended with status {error.returncode}; its output is above", file=sys.stderr)
            return 2
        for wrapper, backends in times.items():
            name = f"{wrapper} on {'one host' if hosts == 1 else 'two hosts'}"
            medians = {backend: {what: median(each[what]) for what in each} for backend, each in backends.items()}
            for backend, each in medians.items():
                print(f"{name}, {backend}: " + ", ".join(f"{what} {format_time(each[what])}" for what in each))
            ratio = medians["theseus"]["collectives"] / medians["gloo"]["collectives"]
            results.append(Result(f"{name}: time in collectives over gloo's", ratio, target, "x"))
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
