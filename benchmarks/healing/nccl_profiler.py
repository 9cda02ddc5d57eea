"""What the profiler plugin costs NCCL's proxy thread, and how soon the agents know of a fault through it.

NVIDIA's NCCL runs AllReduce on emulated GPUs and the virtual testbed, each rank with a NIC of its own. Needs valgrind,
and what `make test-real-nccl` builds.

cost      callgrind counts the instructions of one rank's proxy thread, polling included, and what its hooks for
          profilers take beyond those of a run without any
diagnose  under stock NCCL: from the fault to the end of the first `theseus diagnose` that names it
health    under `theseus run`: from a cap to the NIC's health in the job log, its value, and the time to undo it
"""

from __future__ import annotations

import re
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.harness.callgrind import READABLE, costs_in
from benchmarks.rigs.cluster import WATCHED
from benchmarks.rigs.real_nccl import SIMPLE, cluster_of, lacking

PARTS = ("cost", "diagnose", "health")
TARGET_SECONDS = 5.0
GIVE_UP_SECONDS = 40.0
SETTLE_SECONDS = 8.0
SPINNING = {"FAKE_YIELD": "0"}  # as on a real machine, the proxy polls without sleeping


def _count(settings: dict[str, str], calls: int) -> tuple[int, dict[str, tuple[int, int]]]:
    """Returns the proxy's instructions, and the calls and instructions of each of its hooks, with the plugin's."""
    with tempfile.TemporaryDirectory() as folder, cluster_of(2, 1, None) as cluster:
        flags = " ".join(["--fair-sched=yes", *READABLE, "--toggle-collect=ncclProxyProgress(*"])
        counted = f'valgrind -q --tool=callgrind --callgrind-out-file={folder}/out $0 "$@"'
        only_rank_0 = ["sh", "-fc", f'[ $RANK = 0 ] || exec "$@"; exec {counted}', flags]
        watched = WATCHED if settings else []
        cluster.start(
            "benchmarks.rigs.loops.sums", [*watched, *only_rank_0], settings | SPINNING, count=64 << 10, steps=calls
        )
        cluster.results(900)
        profile = Path(folder, "out").read_text()
    times: Counter[str] = Counter()
    costs: Counter[str] = Counter()
    for _, callee, made, taken in costs_in(profile):
        if callee and (hook := re.match(r"ncclProfiler(\w*Proxy\w+)\(", callee.name)):
            times[hook[1]] += made
            costs[hook[1]] += taken
    total = re.search(r"^(?:totals|summary): (\d+)", profile, re.M)
    if total is None or not costs:
        raise ValueError("the profile lacks NCCL's proxy thread: its library has no symbols")
    return int(total[1]), {name: (times[name], costs[name]) for name in costs}


def cost(calls: int) -> Iterator[Result]:
    """Yields the profiler's share of the proxy's instructions, and prints what it adds to each event."""
    _, alone = _count({}, calls)
    for source in ("sockets", "steps"):
        total, hooks = _count({"THESEUS_PROFILER_FLOWS": source}, calls)
        added = {name: taken - made * alone[name][1] / alone[name][0] for name, (made, taken) in hooks.items()}
        for event, start in (("ProxyOp", "StartProxyOpEvent"), ("ProxyStep", "StartSendProxyStepEvent")):
            each = sum(taken for name, taken in added.items() if event in name) / hooks[start][0]
            print(f"{source}: {each:.0f} more instructions for each of {hooks[start][0]} of {start}")
        print(f"{source}: {total / calls:.0f} instructions of the proxy for each call")
        yield Result(f"cost, {source}", 100 * sum(added.values()) / total, 1, "%")


def _seconds_until(cluster: Any, condition: Callable[[], object]) -> float:
    began = time.monotonic()
    while not condition():
        cluster.job.pump(0.05)
        if time.monotonic() > began + GIVE_UP_SECONDS:
            return float("inf")
    return time.monotonic() - began


def diagnose(cluster: Any, count: int) -> Iterator[tuple[str, float]]:
    """Yields the seconds until the command names each fault, and nothing else."""
    cluster.start("benchmarks.rigs.loops.sums", WATCHED, SIMPLE, count=count)
    cluster.until_watched()

    def found() -> list[tuple[str, Any]]:
        findings = (cluster.theseus("diagnose") or {}).get("findings", [])
        return [(each["kind"], each.get("address") or [rank["rank"] for rank in each["ranks"]]) for each in findings]

    cluster.bed.cap(1, 1, 0.1)
    yield "slow NIC", _seconds_until(cluster, lambda: found() == [("slow_nic", cluster.bed.shape.address(1, 1))])
    cluster.bed.cap(1, 1, 1.0)
    cluster.until(lambda: not found())
    cluster.job.processes[-2].send_signal(signal.SIGSTOP)
    yield "stopped rank", _seconds_until(cluster, lambda: found() == [("stopped", [cluster.ranks - 2])])
    cluster.kill()


def health(cluster: Any, count: int, name: str) -> Iterator[Result]:
    """Yields how far the published health is from each cap, and prints the times."""
    cluster.start("benchmarks.rigs.loops.sums", settings=SIMPLE, count=count)
    cluster.until_watched()
    for cap in (0.5, 0.1):
        cluster.bed.cap(1, 1, cap)
        noticed = _seconds_until(cluster, lambda: (1, 1) in cluster.slow_nics())
        time.sleep(SETTLE_SECONDS)
        slow = cluster.slow_nics()
        cluster.bed.cap(1, 1, 1.0)
        undone = _seconds_until(cluster, lambda: not cluster.slow_nics())
        print(f"{name}, cap {cap}: published after {noticed:.1f} s, then {slow}, undone after {undone:.1f} s")
        yield Result(f"{name}, cap {cap}: error of the health", abs(slow.pop((1, 1), 1.0) - cap), 0.125, "")
        yield Result(f"{name}, cap {cap}: other NICs marked", len(slow), 0, "")
        yield Result(f"{name}, cap {cap}: undone", undone, GIVE_UP_SECONDS, "s")
    cluster.kill()


def main() -> int:
    """Entry point; 2 if the benchmark cannot run."""
    made = parser(__doc__)
    made.add_argument("--only", choices=PARTS, help="run one part; with --quick, diagnose")
    made.add_argument("--shapes", default="2x4,4x2", help="hosts x ranks of each; with --quick, 3x2")
    made.add_argument("--rate", default="8mbit", help="of a NIC")
    made.add_argument("--count", type=int, default=1 << 19, help="elements of an AllReduce")
    given = made.parse_args()
    parts = [given.only] if given.only else ["diagnose"] if given.quick else PARTS
    if lacking() or ("cost" in parts and shutil.which("valgrind") is None):
        print("this needs valgrind and NVIDIA's NCCL: install valgrind, and run make test-real-nccl", file=sys.stderr)
        return 2
    machine = describe()
    print(f"{in_words(machine)}; GPUs are emulated")
    results = list(cost(40)) if "cost" in parts else []
    for shape in () if parts == ["cost"] else ("3x2" if given.quick else given.shapes).split(","):
        hosts, ranks_per_host = map(int, shape.split("x"))
        with cluster_of(hosts, ranks_per_host, given.rate) as cluster:
            if "diagnose" in parts:
                found = diagnose(cluster, given.count)
                results += [Result(f"{shape}: {fault} named", each, TARGET_SECONDS, "s") for fault, each in found]
            if "health" in parts:
                results += health(cluster, given.count, shape)
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
