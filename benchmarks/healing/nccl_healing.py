"""An unchanged NCCL program with a slow NIC: on NVIDIA's NCCL alone, and under `theseus run` (emulated GPUs and NICs).

Needs what `make test-real-nccl` installs. Both jobs live side by side on testbeds of their own, and take turns.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.harness import Result, describe, finish, in_words, parser, table
from benchmarks.healing.nic_caps import GOODPUT
from benchmarks.rigs.cluster import OVER_PLUGIN, STOCK, UNDER_THESEUS, Cluster
from benchmarks.rigs.real_nccl import SIMPLE, cluster_of, lacking
from theseus_py.healing.floors import floor
from theseus_py.healing.solve import Collective, healthy_time
from theseus_py.testbed import TestbedError

COLLECTIVES: tuple[Collective, ...] = ("AllReduce", "AllGather", "ReduceScatter")
SHAPES = {"2x4": (2, 4), "4x2": (4, 2), "2x2": (2, 2)}
SIZE_PER_NIC = 1 << 20  # of a host
NIC_RATE = 4e6  # bits per second: far less than the emulated kernels move
# The emulator's time for a kernel grows with its threads. Both jobs get this.
FEW_THREADS = {"NCCL_NTHREADS": "64"}
SETTLED_CALLS = 5  # in a row; more than a round of trials gives one variant
MOST_CALLS_TO_SETTLE = 40
HEALTHY, HEALED = 1.01, 1.15


class Job:
    """One long-lived job, whose ranks make and check a call when they are told to."""

    def __init__(self, cluster: Cluster, launcher: list[str]) -> None:
        self._cluster, self._orders, self._fraction = cluster, 0, 1.0
        self._has_agents = bool(launcher)
        self._name = "under Theseus" if launcher else "NCCL alone"
        self.history: list[tuple[float, float]] = []  # the slow NIC's fraction, and the seconds of a call
        cluster.start("benchmarks.rigs.loops.as_told", launcher, SIMPLE | FEW_THREADS, own_nics=False)

    def call(self, collective: str, *, warm: bool = False) -> float:
        """Returns the seconds of a call on its slowest rank. `warm`: an equal call directly precedes it."""
        self._orders += 1
        order = self._cluster.folder / f"order{self._orders}"
        order.with_suffix(".new").write_text(
            f"{collective} {SIZE_PER_NIC * self._cluster.ranks_per_host}" + " warm" * warm
        )
        order.with_suffix(".new").rename(order)

        def reports() -> list[list[str]]:
            found = [line.split() for _, line in self._cluster.lines if line.startswith(f"call {self._orders} ")]
            return found if len(found) == self._cluster.ranks else []

        seconds = max(float(ended) - float(began) for *_, began, ended in self._cluster.until(reports, limit=600))
        self.history.append((self._fraction, seconds))
        said = f"{self._name}: {collective} with a NIC at {self._fraction:.0%} takes {seconds:.2f} s"
        for (host, nic), health in self._cluster.slow_nics().items() if self._has_agents else ():
            said += f"; the agents see NIC {nic} of host {host} at {health:.0%}"
        print(said, file=sys.stderr)
        return seconds

    def until_watched(self) -> None:
        """Makes calls until the agents have learned the NICs' usual speed."""
        self._cluster.until(lambda: self.call("AllReduce", warm=True) and self._cluster.is_watched())

    def cap(self, fraction: float) -> None:
        self._fraction = fraction
        self._cluster.bed.cap(1, 1, fraction)

    def settle(self, collective: str, seconds: float) -> int:
        """Makes calls until they stay below `seconds`, or MOST_CALLS_TO_SETTLE. Returns how many came before that."""
        calls = in_a_row = 0
        while in_a_row < SETTLED_CALLS and calls < MOST_CALLS_TO_SETTLE:
            calls, in_a_row = calls + 1, in_a_row + 1 if self.call(collective) < seconds else 0
        return calls - in_a_row


@contextlib.contextmanager
def jobs(hosts: int, ranks_per_host: int, theseus: list[str]) -> Iterator[tuple[Job, Job]]:
    """Yields the job on NCCL alone, and that under Theseus."""
    with contextlib.ExitStack() as stack:
        started = []
        for launcher in (STOCK, theseus):
            cluster = cluster_of(hosts, ranks_per_host, NIC_RATE)
            started.append(Job(stack.enter_context(cluster), launcher))
            started[-1].call("AllReduce")  # connects
            started[-1].history.clear()
        started[1].until_watched()
        yield started[0], started[1]


def least_seconds(collective: Collective, hosts: int, nics: int, fraction: float) -> float:
    """Returns the floor of a call, from the payload rate of the NICs."""
    health = np.ones((hosts, nics))
    health[1, 1] = fraction
    healthy = healthy_time(collective, hosts, nics) * SIZE_PER_NIC * nics / (NIC_RATE / 8 * GOODPUT)
    return floor(collective, health) * healthy


def measure(shape: str, given: argparse.Namespace, rows: list[list[str]]) -> Iterator[Result]:
    """Takes both jobs through each speed of the NIC, and back. Adds their times to `rows`."""
    with jobs(*SHAPES[shape], OVER_PLUGIN if given.plugin else UNDER_THESEUS) as (alone, ours):
        for fraction in (1.0, *given.fractions, 1.0):
            is_back = fraction == 1 and bool(alone.history)
            for job in (alone, ours):
                job.cap(fraction)
            for collective in given.collectives[: 1 if is_back else None]:
                first, calls = alone.call(collective, warm=True), 0
                if fraction < 1 or is_back:
                    calls = ours.settle(collective, (1.05 if is_back else 0.9) * first)
                theirs, own = [first], [ours.call(collective, warm=True)]
                for _ in range(given.calls - 1):
                    theirs.append(alone.call(collective, warm=True) if fraction == 1 else first)
                    own.append(ours.call(collective, warm=True))
                least = least_seconds(collective, *SHAPES[shape], fraction)
                state = "recovered" if is_back else "healthy" if fraction == 1 else f"a NIC at {fraction:g}"
                seconds = (f"{each:.2f}" for each in (median(theirs), median(own), least))
                rows.append([shape, state, collective, *seconds, str(calls)])
                name = f"{shape}, {state}, {collective}"
                if fraction < 1:
                    yield Result(name, median(own) / least, HEALED, "x the floor")
                elif not is_back:
                    yield Result(name, median(own) / median(theirs), HEALTHY, "x NCCL alone")
        if given.picture:
            draw(given.picture, shape, alone, ours)


def measure_skew(shape: str, given: argparse.Namespace, rows: list[list[str]]) -> Iterator[Result]:
    """The same for an all-to-all on healthy NICs, in which only the first rank of each host receives."""
    hosts, nics = SHAPES[shape]
    least = SIZE_PER_NIC * (hosts - 1) / hosts / (NIC_RATE / 8 * GOODPUT)
    with jobs(hosts, nics, ["env", "THESEUS_ALGO=AllToAllV:relay", *UNDER_THESEUS]) as (alone, ours):
        calls = ours.settle("AllToAllV", 0.9 * alone.call("AllToAllV", warm=True))
        times = [[job.call("AllToAllV", warm=True) for job in (alone, ours)] for _ in range(given.calls)]
    theirs, own = map(median, zip(*times, strict=True))
    rows.append([shape, "skewed", "AllToAllV", *(f"{each:.2f}" for each in (theirs, own, least)), str(calls)])
    yield Result(f"{shape}, skewed AllToAllV", own / theirs, 1, "x NCCL alone")


def draw(file: Path, shape: str, alone: Job, ours: Job) -> None:
    """Plots each call under Theseus, against NCCL's own time with the same NIC."""
    from matplotlib.figure import Figure

    theirs = {left: median(time for its, time in alone.history if its == left) for left, _ in alone.history}
    figure = Figure(figsize=(8, 4), layout="constrained")
    axes = figure.subplots()
    axes.plot([theirs[left] for left, _ in ours.history], drawstyle="steps-mid", label="NCCL alone (median)")
    axes.plot([seconds for _, seconds in ours.history], "o", label="the same program under theseus run")
    for call, (left, _) in enumerate(ours.history):
        if call > 0 and left != ours.history[call - 1][0]:
            axes.axvline(call - 0.5, color="grey", linestyle=":")
            axes.annotate(f" one NIC at {left:.0%}", (call - 0.5, 0.03), xycoords=("data", "axes fraction"))
    axes.set(xlabel="call", ylabel="seconds", ylim=0, title=f"NVIDIA's NCCL on {shape} emulated GPUs and NICs")
    axes.legend()
    file.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(file)
    print(f"the picture is {file}")


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    made = parser(__doc__)
    made.add_argument("--shapes", nargs="+", choices=SHAPES, help="hosts x ranks (default: 2x4 4x2)")
    made.add_argument("--collectives", nargs="+", choices=COLLECTIVES)
    made.add_argument("--fractions", nargs="+", type=float, help="of the slow NIC's speed (default: 0.5 0.1)")
    made.add_argument("--calls", type=int, default=3, help="timed calls of each cell")
    made.add_argument("--plugin", action="store_true", help="under `theseus run --net-plugin` instead")
    made.add_argument("--skew", action="store_true", help="a skewed all-to-all instead, with no slow NIC")
    made.add_argument("--picture", type=Path, metavar="FILE", help="plot the calls of the last shape")
    given = made.parse_args()
    given.shapes = given.shapes or (["2x2"] if given.quick else ["2x4", "4x2"])
    given.collectives = given.collectives or COLLECTIVES[: 1 if given.quick else None]
    given.fractions = given.fractions or ([0.3] if given.quick else [0.5, 0.1])
    if (why := lacking()) is not None:
        print(why, file=sys.stderr)
        return 2
    machine = describe()
    print(f"{in_words(machine)}; emulated GPUs, and emulated NICs of {NIC_RATE / 1e6:g} Mbit/s")
    rows: list[list[str]] = []
    try:
        run = measure_skew if given.skew else measure
        results = [result for shape in given.shapes for result in run(shape, given, rows)]
    except (AssertionError, TestbedError) as error:
        print(error, file=sys.stderr)
        return 2
    print(table(["ranks", "", "", "NCCL alone, s", "Theseus, s", "floor, s", "calls to settle"], rows))
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
