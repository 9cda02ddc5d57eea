"""Priority inversion: how soon a small urgent coflow starts behind a large transfer on the same NIC.

Two virtual hosts with one NIC of 1 Gbit/s each. A data-parallel transfer of 256 MB goes from one to the other; while
it does, expert-parallel coflows of 1 MB come, one after the other. Measured from the call that sends one to the arrival
of its first bytes, and of its last: with Hermod's tags, without them (fair sharing), and with nothing else on the NIC.
Both transfers belong to one process on each host, and then to two.
"""

from __future__ import annotations

import signal
import sys
from dataclasses import dataclass, field
from statistics import median

from benchmarks.harness import Result, describe, finish, format_time, in_words, parser, table

LARGE, SMALL = 256 << 20, 1 << 20
RATE = "1Gbit"
TARGET_MS = 5.0


@dataclass
class Samples:
    """Seconds from the call: to the first bytes of each coflow, and to its last."""

    started: list[float] = field(default_factory=list)
    complete: list[float] = field(default_factory=list)

    def row(self, name: str) -> list[str]:
        worst = sorted(self.started)[int(0.95 * len(self.started))]
        return [name, *(format_time(each) for each in (median(self.started), worst, median(self.complete)))]


def measure(processes: int, large: int, count: int, tags: bool) -> Samples:
    """One run. Only coflows that the large transfer was under way for as a whole count, if there is one."""
    from theseus_py import spawn

    reports: dict[str, list[spawn.Report]] = {"large": [], "small": []}

    def keep(_: int, report: spawn.Report) -> None:
        reports[str(report["kind"])].append(report)

    arguments = {"large": large, "small": SMALL, "count": count, "tags": int(tags)}
    command = spawn.python_command(
        "benchmarks.hermod.inversion_rank",
        *(part for name, value in arguments.items() for part in (f"--{name}", str(value))),
    )
    layout = spawn.Layout(2 * processes, hosts=2)
    spawn.spawn(command, layout, environment={"THESEUS_NIC_RATE": RATE}, on_report=keep, timeout=300)
    begin = max((each["begin"] for each in reports["large"]), default=0.0)
    end = min((each["end"] for each in reports["large"]), default=float("inf"))
    inside = [each for each in reports["small"] if begin < each["sent"] and each["complete"] < end]
    return Samples(
        [each["arrived"] - each["sent"] for each in inside], [each["complete"] - each["sent"] for each in inside]
    )


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    given = parser(__doc__).parse_args()
    machine = describe()
    print(f"{in_words(machine)}; 2 virtual hosts, a NIC of {RATE} each")
    rounds, count = (1, 30) if given.quick else (5, 40)
    cases = {"nothing else": (0, False), "fair share": (LARGE, False), "Hermod": (LARGE, True)}
    results, rows, samples = [], [], {}
    for processes, where in ((1, "one process a host"), (2, "two processes a host")):
        measured = {name: Samples() for name in cases}
        for _ in range(rounds):
            for name, (large, tags) in cases.items():
                one = measure(processes, large, count, tags)
                measured[name].started += one.started
                measured[name].complete += one.complete
        rows += [each.row(f"{where}: {name}") for name, each in measured.items()]
        results.append(Result(f"{where}, start", median(measured["Hermod"].started) * 1e3, TARGET_MS, "ms"))
        samples[where] = {name: vars(each) for name, each in measured.items()}
    print(table(["1 MB coflow behind 256 MB", "first bytes", "p95", "whole"], rows))
    return finish(given, machine, results, samples=samples)


if __name__ == "__main__":
    sys.exit(main())
