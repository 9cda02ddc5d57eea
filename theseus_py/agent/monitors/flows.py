"""Sums the flow counters of this host's ranks. The agent sends the sums to the leader every 20 ms."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

from theseus_py import _core
from theseus_py.errors import TheseusError

__all__ = ["FlowSums"]


class _Process:
    """One rank process: its flow page, and the counters at the last read."""

    def __init__(self, descriptor: int) -> None:
        self.page = _core.FlowPage(descriptor)
        self.identity = str(self.page.head()["identity"])
        self.seen: dict[tuple[str, int], tuple[int, int, int]] = {}


class FlowSums:
    """Cumulative counters by destination and rail, and the number of connections that currently avoid the rail.

    The counters are the bytes acknowledged while backlogged, the time backlogged, and the bytes that failover sent over
    another rail. When several processes share a NIC, their bytes add up and the longest time counts.
    """

    def __init__(self) -> None:
        self._processes: dict[int, _Process | None] = {}
        self._sums: dict[tuple[str, int], list[int]] = {}
        self._suspect: dict[tuple[str, int], int] = {}
        self._rates: list[int] = []
        self.identity = ""

    def read(self, pages: Iterable[tuple[int, int]]) -> None:
        """Adds the counts since the last call. `pages` holds the key and descriptor of each process's flow page."""
        added: dict[tuple[str, int], list[int]] = {}
        self._suspect = {}
        present = set()
        for key, descriptor in pages:
            present.add(key)
            process = self._process(key, descriptor)
            if process is None:
                continue
            self.identity = process.identity
            for row in process.page.read():
                flow = (str(row["identity"]), int(row["rail"]))
                moved, waited = int(row["backlogged_bytes"]), int(row["backlogged_ns"])
                rescued = int(row["rescued_bytes"])
                moved_before, waited_before, rescued_before = process.seen.get(flow, (0, 0, 0))
                process.seen[flow] = (moved, waited, rescued)
                sums = added.setdefault(flow, [0, 0, 0])
                sums[0] += max(0, moved - moved_before)
                sums[1] = max(sums[1], waited - waited_before)
                sums[2] += max(0, rescued - rescued_before)
                if row["suspect"]:
                    self._suspect[flow] = self._suspect.get(flow, 0) + int(row["suspect"])
        for key in self._processes.keys() - present:
            del self._processes[key]
        for flow, more in added.items():
            sums = self._sums.setdefault(flow, [0, 0, 0])
            for number, value in enumerate(more):
                sums[number] += value

    def _process(self, key: int, descriptor: int) -> _Process | None:
        if key not in self._processes:
            try:
                process = _Process(descriptor)
                self._rates = [int(rate) for rate in process.page.head()["rates"]] or self._rates
            except TheseusError:
                process = None  # a page of another build: its flows stay unknown
            self._processes[key] = process
        return self._processes[key]

    def rows(self) -> dict[str, Any]:
        """Returns the sums for another agent, with their timestamp (this host's clock, ns)."""
        return {
            "identity": self.identity,
            "at": time.monotonic_ns(),
            "ranks": len(self._processes),
            "rates": self._rates,
            "flows": [[*flow, *sums, self._suspect.get(flow, 0)] for flow, sums in self._sums.items()],
        }
