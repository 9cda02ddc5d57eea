"""Reads the flow counters of this host's ranks, and sums them by the physical NICs at both ends."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

import numpy as np

from theseus_py import _core
from theseus_py.errors import TheseusError
from theseus_py.healing.history import Counts
from theseus_py.healing.layout import Inventory, NicInfo, inventory_of, nics_of

__all__ = ["FlowSums"]

_COLUMNS = 4  # of FlowPage.counters: backlogged bytes, backlogged ns, rescued bytes, suspect ports
# Failover's state stays as it is while a process sends nothing, so it counts only for this long.
_AVOIDING_SECONDS = 1.0


class _Process:
    """One rank process: its flow page, and the counters at the last read."""

    def __init__(self, descriptor: int) -> None:
        self.page = _core.FlowPage(descriptor)
        self.raw, self.changed_at = b"", 0.0
        self.counters = np.zeros((0, _COLUMNS), dtype=np.int64)
        self.rows = np.zeros(0, dtype=np.int64)  # for each row of the page, the row of the sums
        self.host_name = ""
        self.nics: list[NicInfo] = []
        self.read_head()

    def read_head(self) -> None:
        head = self.page.head()
        self.host_name, self.rows_at_head = head["host"], len(self.rows)
        self.nics = nics_of(head)


class FlowSums:
    """The flows of all local ranks. Where processes share a flow, their bytes add up and the longest time counts.

    `inventory` has the NICs that the ranks use.
    """

    def __init__(self) -> None:
        self._processes: dict[int, _Process | None] = {}
        self._rows: dict[tuple[int, int], int] = {}  # by the ids of both NICs
        self._peers: list[str] = []  # the destination host of each row
        self._ends = np.zeros((2, 0), dtype=np.int64)
        self._sums = np.zeros((_COLUMNS, 0))  # the last line is not summed: it has the ports that avoid a rail now
        self._read_at = time.monotonic()
        self.inventory = Inventory()

    def read(self, pages: Iterable[tuple[int, int]]) -> Counts:
        """Returns the counts since the last call. `pages` holds the key and descriptor of each process's flow page."""
        processes = self._attach(dict(pages))
        now = time.monotonic()
        seconds, self._read_at = now - self._read_at, now
        changes = [self._read(process) for process in processes]
        added = np.zeros(self._sums.shape)
        for process, change in zip(processes, changes, strict=True):
            if change is not None:
                np.maximum.at(added[1], process.rows, change[1])
                for line in (0, 2, 3):
                    added[line] += np.bincount(process.rows, change[line], added.shape[1])
        self._sums[3] = 0
        self._sums += added
        src, dst = self._ends
        return Counts(src, dst, added[0], added[1] / 1e9, added[2] + added[3] > 0, seconds)

    def _attach(self, pages: dict[int, int]) -> list[_Process]:
        """Follows the ranks that come and go, and updates the inventory."""
        is_new = pages.keys() != self._processes.keys()
        if is_new:
            self._processes = {key: self._processes.get(key) or _open(pages[key]) for key in pages}
        processes = [process for process in self._processes.values() if process is not None]
        for process in processes:
            # A process describes its NICs when it first needs the network, and a later communicator may use more.
            if not process.nics or len(process.rows) > process.rows_at_head:
                known = process.nics
                process.read_head()
                is_new |= process.nics != known
        if is_new and processes:
            self.inventory = inventory_of(processes[0].host_name, [process.nics for process in processes])
        return processes

    def _read(self, process: _Process) -> Any:
        """Returns the growth of a page's counters and its current suspect ports, by column; None if all are 0."""
        raw = process.page.counters()
        if raw != process.raw:
            process.changed_at = self._read_at
        elif self._read_at > process.changed_at + _AVOIDING_SECONDS or not process.counters[:, 3].any():
            return None
        counters = np.frombuffer(raw, dtype=np.int64).reshape(-1, _COLUMNS)
        if len(counters) != len(process.rows):
            self._add_rows(process, len(counters))
        change = counters.astype(np.float64)
        known = min(len(counters), len(process.counters))
        change[:known, :3] -= process.counters[:known, :3]
        change[known:, :3] = 0  # the counts from before the first read belong to no window
        process.raw, process.counters = raw, counters
        return np.maximum(change.T, 0)

    def _add_rows(self, process: _Process, count: int) -> None:
        rows = []
        for flow in process.page.read()[:count]:
            rows.append(self._rows.setdefault((flow["nic"], flow["peer_nic"]), len(self._rows)))
            if len(self._peers) < len(self._rows):
                self._peers.append(flow["identity"])
        process.rows = np.array(rows, dtype=np.int64)
        self._ends = np.array(list(self._rows), dtype=np.uint64).astype(np.int64).reshape(-1, 2).T
        self._sums = np.pad(self._sums, ((0, 0), (0, len(self._rows) - self._sums.shape[1])))

    def rows(self) -> list[list[Any]]:
        """Returns the totals by destination host and NIC of this host, for the status.

        A row has the host, the NIC's place in the inventory, the bytes acknowledged while backlogged, the ns
        backlogged, the bytes that failover sent over another NIC, and the connections that avoid the NIC now.
        """
        rails = {nic.id: rail for rail, nic in enumerate(self.inventory.nics)}
        totals: dict[tuple[str, int], list[int]] = {}
        for (nic, _), peer, sums in zip(self._rows, self._peers, self._sums.T.astype(np.int64).tolist(), strict=True):
            if nic in rails:
                moved, waited, rescued, suspect = totals.get((peer, rails[nic]), [0] * _COLUMNS)
                totals[peer, rails[nic]] = [moved + sums[0], max(waited, sums[1]), rescued + sums[2], suspect + sums[3]]
        return [[*flow, *sums] for flow, sums in totals.items()]


def _open(descriptor: int) -> _Process | None:
    try:
        return _Process(descriptor)
    except TheseusError:
        return None  # a page of another build: its flows stay unknown
