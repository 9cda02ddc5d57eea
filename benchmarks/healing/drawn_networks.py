"""A settled step with healing over one with THESEUS_HEALING=off, on drawn networks (emulated).

Both jobs run at the same time, each on a testbed of its own. A step is a pause and a collective on host memory. Its
time is the mean over a window, so it includes the probes and the rematches that go on.

A job keeps the congestion windows and the failover state that it has reached after the fault. Two jobs without healing
can thus differ by more than the target for as long as they run, and a longer window does not help. So a network whose
first pair of jobs comes near the target gets further pairs, and its ratio is that of the means of all of them. One
lucky pair can hide a harm on a noisy network; the median over all networks would show one that is common.
"""

from __future__ import annotations

import bisect
import contextlib
import itertools
import random
import secrets
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from benchmarks.harness import Result, describe, finish, in_words, parser
from theseus_py.testbed import Shape, Testbed, TestbedError

RATE = 50e6
BURST_BYTES = 16 << 10
MTU = 9000  # with smaller frames, emulating the NICs saturates the cores
HEALTHY_STEPS = 60  # in which the agents start, and learn the NICs' speed
START_SECONDS, SETTLE_SECONDS, WINDOW_SECONDS = 120, 20, 25
TARGET, NEAR_TARGET = 1.05, 1.02
PAIRS_NEAR_TARGET = 4
_OFF = {"THESEUS_HEALING": "off"}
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


class Pair(NamedTuple):
    """The settled steps of two jobs in seconds, and whether the one with healing has called itself healed."""

    healing: float
    without: float
    is_healed: bool


def run_pair(network: Network, settings: dict[str, str]) -> Pair:
    """`settings` are those of the job with healing. Raises TestbedError."""
    with contextlib.ExitStack() as stack:
        jobs = _Job(stack, network, settings), _Job(stack, network, _OFF)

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
        run(WINDOW_SECONDS)
        healing, without = (job.step_since(settled) for job in jobs)
    return Pair(healing, without, any("healed:" in line for line in jobs[0].said))


def measure(seed: int, settings: dict[str, str]) -> list[Pair]:
    """Returns the pairs of one network. Raises TestbedError."""
    network = drawn(seed)
    pairs = [run_pair(network, settings)]
    if ratio_of(pairs) > NEAR_TARGET:
        pairs += [run_pair(network, settings) for _ in range(PAIRS_NEAR_TARGET - 1)]
    where = (
        f"{network.kind} at {min(network.speeds.values())}, {network.hosts} x {network.nics} NICs, {network.collective}"
    )
    steps = (f"{each.healing:.3f} s over {each.without:.3f} s{', called healed' * each.is_healed}" for each in pairs)
    print(f"seed {seed}, {where}: {ratio_of(pairs):.3f} ({'; '.join(steps)})", flush=True)
    return pairs


def ratio_of(pairs: list[Pair]) -> float:
    """Returns the mean step with healing over the mean step without."""
    return fmean(each.healing for each in pairs) / fmean(each.without for each in pairs)


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    made = parser(__doc__)
    made.add_argument("--seeds", type=int, nargs="+", help="0 to 29, or 1 with --quick")
    made.add_argument(
        "--at-once", type=int, default=1, choices=range(1, 17), metavar="N", help="networks; each needs up to two cores"
    )
    made.add_argument("--control", action="store_true", help="run both jobs without healing, to show the noise")
    given = made.parse_args()
    machine = describe()
    print(f"{in_words(machine)}; emulated NICs of {RATE / 1e6:.0f} Mbit/s", flush=True)
    try:
        with ProcessPoolExecutor(given.at_once) as pool:
            seeds = given.seeds or ([1] if given.quick else range(30))
            measured = list(pool.map(partial(measure, settings=_OFF if given.control else {}), seeds))
    except TestbedError as error:
        print(error, file=sys.stderr)
        return 2
    unit, ratios = "x without healing", list(map(ratio_of, measured))
    healed = [ratio_of([each]) for pairs in measured for each in pairs if each.is_healed]
    least_healed = None if given.control else 1
    results = [
        Result("a settled step, at worst", max(ratios), TARGET, unit),
        Result("a settled step, median", median(ratios), None, unit),
        Result("the worst single pair of jobs", max(ratio_of([each]) for its in measured for each in its), None, unit),
        Result("called healed, and faster", sum(ratio < 1 for ratio in healed), least_healed, "jobs", at_least=True),
        Result("called healed, but not faster", sum(ratio >= 1 for ratio in healed), 0, "jobs"),
    ]
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
