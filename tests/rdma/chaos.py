"""The chaos test (tests/cluster/chaos.py) over Soft-RoCE, in the guest of rxe-vm. Its argument: FIRST-LAST seeds.

No host is cut off for good: the hosts share a loopback interface, over which RDMA's connections would go on.
"""

from __future__ import annotations

import random
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster.chaos import Chaos
from cluster.chaos_plan import Plan, draw_faults, draw_settings, seeds

from benchmarks.verbs.rxe_bed import RxeBed, make_topology
from theseus_py.testbed import Shape

HOSTS, MOST_NICS = 2, 3
RATE = 20e6  # one emulated processor moves the packets of all NICs


class Network:
    """A fault in either direction hits both. A dead link is down on even rails, and silent on odd ones."""

    def __init__(self, nics: int) -> None:
        self.bed = RxeBed(Shape(HOSTS, nics, RATE))
        self.launch, self.bytes = self.bed.launch, self.bed.bytes
        self.fractions: dict[tuple[int, int], dict[str, float]] = {}

    def cap(self, host: int, nic: int, fraction: float, direction: str) -> None:
        ways = self.fractions.setdefault((host, nic), {"in": 1, "out": 1})
        before, ways[direction] = min(ways.values()), fraction
        after = min(ways.values())
        if (before == 0) != (after == 0):
            self.bed.set_link(host, nic, "up" if after else "silent" if nic % 2 else "down")
        if after not in (0, before):
            self.bed.cap(host, nic, after)

    def silence(self, host: int, is_one_way: bool) -> None:
        """A link at 0 passes nothing already."""

    def reset(self, host: int, which: str) -> None:
        """Hits all hosts, because they share a network namespace."""
        subprocess.run(["ss", "-K", "-t", which], stdout=subprocess.DEVNULL, check=True)

    def address(self, host: int, nic: int) -> str:
        return f"10.{nic}.0.{host + 1}"


def main() -> None:
    make_topology(HOSTS, MOST_NICS)  # fails outside the guest, where resets would hit the machine's own connections
    for seed in seeds(sys.argv[1]):
        print(f"seed {seed}", flush=True)
        draw = random.Random(seed)
        nics = draw.randint(2, MOST_NICS)
        plan = Plan(
            HOSTS, nics, 1, False, draw.random() < 0.5, draw_settings(draw), None, draw_faults(draw, HOSTS, nics)
        )
        network = Network(nics)
        network.bed.count_marks()
        with tempfile.TemporaryDirectory() as folder:
            Chaos(network, plan, Path(folder), elements=nics << 15).run()
        assert sum(network.bed.marks().values()) > 4 << 15, "the data took another way than RDMA"


if __name__ == "__main__":
    main()
