"""The experiments of reaction.py, on one running job."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from theseus_py import _core
from theseus_py.agent.client import find

HOSTS, RAILS = 4, 4
RATE = 25e6  # bytes a second: 200 Mbit/s
BUSY_LOOPS = 4
PARTS = ("detection", "planning", "log", "ready and agreed")
# Of the requests since the schedule before: the median, and the longest, which is as a rule one under the cap.
REQUESTS = {"request, healthy": "median_ns", "request, capped": "longest_ns"}
# Within a second of a change of health, the monitor acts on severe faults only.
_SETTLE_SECONDS = 1.0
_IDLE_SECONDS = 4.0
_UNTIL_IDLE_SECONDS = 3.0


@dataclass
class Measured:
    """Times are in ms. A `blamed` list has, for each run, the healthy NICs that the job log called slow."""

    quiet: list[dict[str, float]] = field(default_factory=list)
    loaded: list[dict[str, float]] = field(default_factory=list)
    blamed_quiet: list[list[int]] = field(default_factory=list)
    blamed_loaded: list[list[int]] = field(default_factory=list)
    blamed_for_ranks: list[list[int]] = field(default_factory=list)
    idle_percent: list[float] = field(default_factory=list)  # of a core, by agent, with its planner


class Experiments:
    """Caps NICs and stops ranks while the job runs. `take_report` and `take_record` are called from other threads."""

    def __init__(self, job: str, fraction: float) -> None:
        self.measured = Measured()
        self._job, self._fraction = job, fraction
        self._schedules: SimpleQueue[dict[str, Any]] = SimpleQueue()
        self._pids: list[int] = []
        self._health: dict[int, float] = {}
        self._capped: int | None = None  # the index of the NIC that the log may call slow
        self._blamed: list[int] = []
        self._draw = random.Random(1)
        self._nics = itertools.cycle(self._draw.sample(range(HOSTS * RAILS), HOSTS * RAILS))

    def take_report(self, rank: int, report: dict[str, Any]) -> None:
        if report["kind"] == "started":
            self._pids.append(report["pid"])
        elif report["kind"] == "schedule":
            self._schedules.put(report)

    def take_record(self, at: float, record: Mapping[str, Any]) -> None:
        if record["kind"] == "update" and record["name"] == "nic_health":
            for index, value in record["elements"]:
                if value < self._health.get(index, 1.0) and index != self._capped:
                    self._blamed.append(index)
                self._health[index] = value

    def start(self) -> None:
        """Waits for the first request and for the leader's monitor. Like all steps, raises TimeoutError."""
        self._wait("the start", healed=False, seconds=30)
        self._until("no agent became the leader", lambda: any(each["judges"] for each in self._monitors()))
        time.sleep(2)  # the planner starts

    def caps(self, runs: int) -> None:
        for _ in range(runs):
            self.measured.quiet.append(self._cap())
            self.measured.blamed_quiet.append(self._take_blamed())

    def caps_under_load(self, runs: int) -> None:
        with busy_loops():
            for _ in range(runs):
                self.measured.loaded.append(self._cap())
                self.measured.blamed_loaded.append(self._take_blamed())

    def slow_ranks(self, runs: int) -> None:
        """In each run a rank is stopped again and again for a second, or once for most of it."""
        for run in range(runs):
            pid, pause = self._pids[run % HOSTS], (0.01, 0.04, 0.15, 0.8, 0.08)[run % 5]
            end = time.monotonic() + 1.0
            while time.monotonic() < end:
                os.kill(pid, signal.SIGSTOP)
                try:
                    time.sleep(pause * self._draw.uniform(0.7, 1.3))
                finally:
                    os.kill(pid, signal.SIGCONT)
                time.sleep(min(pause, 0.1) * self._draw.uniform(0.2, 1.0))
            time.sleep(0.3)
            self._recover()
            self.measured.blamed_for_ranks.append(self._take_blamed())

    def idle(self, flag: Path) -> None:
        """Ends the job's requests, and measures the agents' CPU time."""
        flag.touch()
        pids = [status["pid"] for status in self._statuses()]
        time.sleep(_UNTIL_IDLE_SECONDS)
        begin, before = time.monotonic(), [_cpu_seconds(pid) for pid in pids]
        time.sleep(_IDLE_SECONDS)
        used = [_cpu_seconds(pid) - earlier for pid, earlier in zip(pids, before, strict=True)]
        self.measured.idle_percent = [100 * each / (time.monotonic() - begin) for each in used]

    def _cap(self) -> dict[str, float]:
        """Caps the next NIC until the job has switched, and restores it. Returns the times."""
        time.sleep(_SETTLE_SECONDS + self._draw.uniform(0.0, 0.2))
        while any(value < 1 for value in self._health.values()):  # a healthy NIC was blamed, which has been noted
            self._recover()
            time.sleep(_SETTLE_SECONDS)
        self._capped = nic = next(self._nics)
        host, rail = divmod(nic, RAILS)
        capped = time.monotonic_ns()
        _core.set_nic_rate(f"{self._job}-{host}", rail, RATE * self._fraction)
        report = self._wait("a cap", healed=True, seconds=20, since=capped)
        time.sleep(self._draw.uniform(0.3, 0.9))  # so that the NIC returns at any phase of the monitor's timers
        events = [event for monitor in self._monitors() for event in monitor["events"] if event["detected"] >= capped]
        restored = time.monotonic_ns()
        _core.set_nic_rate(f"{self._job}-{host}", rail, RATE)
        back = self._wait("a recovery", healed=False, seconds=60, since=report["at"])["at"]
        self._recover()
        self._capped = None
        row = {"total": report["at"] - capped, "back": back - restored}
        row |= {name: report[key] for name, key in REQUESTS.items()}
        if events and "in_log" in events[0]:
            moments = [capped, *(events[0][key] for key in ("detected", "planned", "in_log")), report["at"]]
            row |= {name: b - a for name, (a, b) in zip(PARTS, itertools.pairwise(moments), strict=True)}
        return {name: ns / 1e6 for name, ns in row.items()}

    def _recover(self) -> None:
        self._until("a healthy NIC stays marked", lambda: all(value == 1 for value in self._health.values()))

    def _take_blamed(self) -> list[int]:
        blamed, self._blamed = self._blamed, []
        return blamed

    def _until(self, failure: str, condition: Any) -> None:
        deadline = time.monotonic() + 60
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(f"{failure}; what the monitors know: {json.dumps(self._monitors())}")
            time.sleep(0.05)

    def _wait(self, what: str, *, healed: bool, seconds: float, since: int = 0) -> dict[str, Any]:
        """Returns the report of the first request on a healed schedule, or on a normal one, since a moment."""
        deadline = time.monotonic() + seconds
        while True:
            try:
                report = self._schedules.get(timeout=max(0.0, deadline - time.monotonic()))
            except Empty:
                known = json.dumps(self._monitors())
                raise TimeoutError(
                    f"{what} changed no schedule in {seconds:.0f} s; the monitors know: {known}"
                ) from None
            if report["name"].startswith("heal.") == healed and report["at"] >= since:
                return report

    def _statuses(self) -> list[dict[str, Any]]:
        with contextlib.ExitStack() as stack:
            agents = [stack.enter_context(agent) for agent in find()]
            return [agent.status() for agent in agents if agent.job == self._job]

    def _monitors(self) -> list[dict[str, Any]]:
        return [status["monitor"] for status in self._statuses() if status["monitor"]]


@contextlib.contextmanager
def busy_loops() -> Iterator[None]:
    """Keeps the processors busy meanwhile."""
    # A loop ends by itself if this process is killed.
    program = f"import os\nwhile os.getppid() == {os.getpid()}: sum(range(100_000))"
    loops = [subprocess.Popen([sys.executable, "-c", program]) for _ in range(BUSY_LOOPS)]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


def _cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process and of its living children."""
    seconds = 0.0
    for task in Path(f"/proc/{pid}/task").iterdir():
        seconds += int((task / "schedstat").read_text().split()[0]) / 1e9
        seconds += sum(_cpu_seconds(int(child)) for child in (task / "children").read_text().split())
    return seconds
