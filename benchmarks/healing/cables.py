"""AllReduce on rings of hosts that are cabled with no switch, whole and with one cable pulled (emulated).

The bound is what the cables allow for N bytes at the payload rate B of each direction. All cables of a ring of H hosts
together must carry 2 (H-1) N, which takes (H-1)/H N/B. Without one of them it takes N/B.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from statistics import median

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.healing.nic_caps import GOODPUT, Cap
from benchmarks.healing.nic_job import JobError, NicJob
from theseus_py.testbed import Shape

RATE = 100e6
PAYLOAD = RATE / 8 * GOODPUT
SIZE = 24 << 20
SETTLE_SECONDS = 10.0
NO_SETTING = {"THESEUS_NICS": "", "NCCL_SOCKET_IFNAME": ""}


def timed(job: NicJob, calls: int) -> float:
    """Returns the median seconds of an AllReduce, after the job has had time to settle. Raises JobError."""
    settled = time.monotonic() + SETTLE_SECONDS
    while time.monotonic() < settled:
        job.run("all_reduce", SIZE)
    return median(job.run("all_reduce", SIZE).seconds for _ in range(calls))


def measure(hosts: int, calls: int) -> list[Result]:
    """Raises JobError."""
    command = [sys.executable, str(Path(__file__).with_name("nic_rank.py")), "theseus", str(SIZE)]
    name = f"ring of {hosts}"
    with NicJob(name, Shape(hosts, 2, RATE, ring=True), command, environment=NO_SETTING) as job:
        whole = timed(job, calls)
        job.cap([Cap(1, 0, 0.0)])
        pulled = timed(job, calls)
    line = SIZE / PAYLOAD
    return [
        Result(f"{name}: speed", (hosts - 1) / hosts * line / whole, 0.9, "of the bound", at_least=True),
        Result(f"{name}, one cable pulled: time", pulled / line, 1.1, "x the bound"),
    ]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    given = parser(__doc__).parse_args()
    machine = describe()
    calls = 3 if given.quick else 7
    print(f"{in_words(machine)}; emulated cables of {RATE / 1e6:.0f} Mbit/s; medians of {calls} calls")
    try:
        results = [result for hosts in ((4,) if given.quick else (4, 8)) for result in measure(hosts, calls)]
    except JobError as error:
        print(error, file=sys.stderr)
        return 2
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
