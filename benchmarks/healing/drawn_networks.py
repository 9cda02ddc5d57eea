"""A settled step with healing over one with THESEUS_HEALING=off, on drawn networks (emulated).

Both jobs run at the same time, each on a testbed of its own. A step is a pause and a collective on host memory. Its
time is the mean over a window, so it includes the probes and the rematches that go on. Failover makes the steps on
some networks vary much, so the window grows until the ratio's standard error is small beside the target.
"""

from __future__ import annotations

import bisect
import contextlib
import itertools
import math
import random
import secrets
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from statistics import median, stdev

from benchmarks.harness import Result, describe, finish, in_words, parser
from theseus_py.testbed import Shape, Testbed, TestbedError

RATE = 50e6
BURST_BYTES = 16 << 10
MTU = 9000  # with smaller frames, emulating the NICs saturates the cores
HEALTHY_STEPS = 60  # in which the agents start, and learn the NICs' speed
START_SECONDS, SETTLE_SECONDS, BLOCK_SECONDS = 120, 20, 5
LEAST_BLOCKS, MOST_BLOCKS = 5, 20  # of a window
SMALL_ERROR = 0.015
KINDS = ("evenly slow", "one NIC", "one host", "evenly slow", "one rail", "all different")


@dataclass(frozen=True)
class Network:
    """`speeds`: the fraction that is left of each slow NIC, by host and NIC."""

    kind: str
    hosts: int
    nics: int
    collective: str
    speeds: dict[tuple[int, int], float]


def drawn(seed: int) -> Network:
    """The kinds take turns."""
    draw, kind = random.Random(seed), KINDS[seed % len(KINDS)]
    hosts, nics, speed = draw.choice((2, 3, 3, 4)), draw.choice((2, 3)), draw.uniform(0.15, 0.7)
    places = list(itertools.product(range(hosts), range(nics)))
    host, nic = draw.choice(places)
    slow = {
        "one NIC": [(host, nic)],
        "one host": [each for each in places if each[0] == host],
        "one rail": [each for each in places if each[1] == nic],
    }.get(kind, places)
    speeds = {each: round(draw.uniform(0.2, 1) if kind == "all different" else speed, 2) for each in slow}
    return Network(kind, hosts, nics, draw.choice(("all_reduce", "all_reduce", "all_gather", "reduce_scatter")), speeds)


class _Job:
    def __init__(self, stack: contextlib.ExitStack, network: Network, settings: dict[str, str]) -> None:
        self.ends: list[float] = []
        self.said: list[str] = []
        shape = Shape(network.hosts, network.nics, RATE, burst=BURST_BYTES, mtu=MTU)
        self.bed = stack.enter_context(Testbed.of(shape))
        command = [sys.executable, str(Path(__file__).with_name("stepping_rank.py")), network.collective]
        names = {"THESEUS_JOB_ID": f"drawn-{secrets.token_hex(4)}", "THESEUS_RECORD_DIR": "off"}
        self.ranks = self.bed.launch(command, environment=settings | names, on_line=self._hear)
        stack.callback(self.ranks.kill)

    def _hear(self, _rank: int, line: str) -> None:
        if line.startswith("step "):
            self.ends.append(float(line.split()[1]))
        else:
            self.said.append(line)

    def step_since(self, begin: float) -> float:
        """Returns the mean of the steps that have ended since then."""
        ends = self.ends[max(0, bisect.bisect(self.ends, begin) - 1) :]
        if len(ends) < 2 or len(self.ranks.running()) < len(self.ranks.processes):
            raise TestbedError(f"a job has stopped: {self.said[-3:]}")
        return (ends[-1] - ends[0]) / (len(ends) - 1)


def is_precise(ratios: list[float]) -> bool:
    """Whether a window with these blocks is long enough. One in which healing has always gained needs no more."""
    if not LEAST_BLOCKS <= len(ratios) < MOST_BLOCKS:
        return len(ratios) >= MOST_BLOCKS
    return max(ratios) < 1 or stdev(ratios) / math.sqrt(len(ratios)) <= SMALL_ERROR


def measure(seed: int) -> tuple[float, bool]:
    """Returns the ratio for one network, and whether the job called itself healed. Raises TestbedError."""
    network = drawn(seed)
    with contextlib.ExitStack() as stack:
        jobs = _Job(stack, network, {}), _Job(stack, network, {"THESEUS_HEALING": "off"})

        def run(seconds: float, steps: float = float("inf")) -> None:
            end = time.monotonic() + seconds
            while time.monotonic() < end and min(len(each.ends) for each in jobs) < steps:
                for job in jobs:
                    job.ranks.pump(0.1)

        run(START_SECONDS, HEALTHY_STEPS)
        for job, (place, speed) in itertools.product(jobs, network.speeds.items()):
            job.bed.cap(*place, speed)
        run(SETTLE_SECONDS)
        settled = time.monotonic()
        blocks: list[float] = []
        while not is_precise(blocks):
            began = time.monotonic()
            run(BLOCK_SECONDS)
            blocks.append(jobs[0].step_since(began) / jobs[1].step_since(began))
        healing, without = (job.step_since(settled) for job in jobs)
    is_healed = any("healed:" in line for line in jobs[0].said)
    told = f" in {len(blocks) * BLOCK_SECONDS} s{', called healed' if is_healed else ''}"
    where = (
        f"{network.kind} at {min(network.speeds.values())}, {network.hosts} x {network.nics} NICs, {network.collective}"
    )
    print(f"seed {seed}, {where}: {healing:.3f} s over {without:.3f} s is {healing / without:.3f}{told}", flush=True)
    return healing / without, is_healed


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    made = parser(__doc__)
    made.add_argument("--seeds", type=int, nargs="+", help="0 to 29, or 1 with --quick")
    made.add_argument(
        "--at-once", type=int, default=1, choices=range(1, 17), metavar="N", help="networks; each needs up to two cores"
    )
    given = made.parse_args()
    machine = describe()
    print(f"{in_words(machine)}; emulated NICs of {RATE / 1e6:.0f} Mbit/s", flush=True)
    try:
        with ProcessPoolExecutor(given.at_once) as pool:
            measured = list(pool.map(measure, given.seeds or ([1] if given.quick else range(30))))
    except TestbedError as error:
        print(error, file=sys.stderr)
        return 2
    unit, ratios = "x without healing", [ratio for ratio, _ in measured]
    results = [
        Result("a settled step, at worst", max(ratios), 1.05, unit),
        Result("a settled step, median", median(ratios), None, unit),
        Result(
            "called healed, and faster",
            sum(told and ratio < 1 for ratio, told in measured),
            1,
            "networks",
            at_least=True,
        ),
        Result("called healed, but not faster", sum(told and ratio >= 1 for ratio, told in measured), 0, "networks"),
    ]
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
