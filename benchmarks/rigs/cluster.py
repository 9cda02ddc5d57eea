"""NVIDIA's NCCL on the virtual testbed: each host has one emulated GPU and one NIC for each of its ranks."""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from benchmarks.rigs.jobs import command_of, results_in
from benchmarks.rigs.machine import ROOT, RealNccl, topology
from theseus_py.testbed import Testbed
from theseus_py.testbed.client import HostProcess
from theseus_py.testbed.job import Job
from theseus_py.testbed.shape import ETHERNET_MTU, Shape, parse_rate

THESEUS = [sys.executable, "-c", "from theseus_py.cli import main; main()"]
# The hosts share a kernel and its name, by which NCCL tells hosts apart.
NAMED_HOST = ["sh", "-c", 'NCCL_HOSTID=host$GROUP_RANK exec "$@"', "sh"]
# What may stand before a rank's command.
STOCK: list[str] = []
WATCHED = [*THESEUS, "run", "--watch", "--"]
UNDER_THESEUS = [*THESEUS, "run", "--no-check", "--"]
OVER_PLUGIN = [*THESEUS, "run", "--net-plugin", "--"]
# Up to this rate in bit/s, slow_host.py limits TCP's window.
SLOW, WINDOW_SECONDS, SEGMENT_BITS, FEWEST_SEGMENTS = 50e6, 0.01, 1500 * 8, 6
# A NIC passes its burst at once, whatever its rate. The testbed's usual one is much of a call here, and hides a fault.
BURST_BYTES = 16 << 10
JUMBO_MTU = 9000

T = TypeVar("T")


def _with_descendants(pids: list[int]) -> list[int]:
    children = []
    for file in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if int((file / "stat").read_text().rpartition(")")[2].split()[1]) in pids:
                children.append(int(file.name))
    return pids + _with_descendants(children) if children else pids


class Cluster:
    """A testbed, `bed`, that runs one job at a time. NCCL makes one ring for each NIC, over its socket transport."""

    def __init__(
        self, release: RealNccl, hosts: int, ranks_per_host: int, rate: str | float | None, verbs: bool = False
    ) -> None:
        """`verbs`: with the priorities and jumbo frames that the emulated libibverbs needs."""
        self.release, self.ranks_per_host, self.ranks = release, ranks_per_host, hosts * ranks_per_host
        self.lines: list[tuple[int, str]] = []
        self._follower: HostProcess | None = None
        with contextlib.ExitStack() as stack:
            self._root = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
            rate = parse_rate(rate) if isinstance(rate, str) else rate
            mtu = JUMBO_MTU if verbs else ETHERNET_MTU
            shape = Shape(hosts, ranks_per_host, rate, priorities=verbs, burst=BURST_BYTES, mtu=mtu)
            self.bed = self._open_bed(shape, stack)
            self.job = Job(self.bed, [], [], None)
            self._stack = stack.pop_all()

    def _open_bed(self, shape: Shape, stack: contextlib.ExitStack) -> Testbed:
        bed = stack.enter_context(Testbed.of(shape))
        if shape.rate and shape.rate <= SLOW:
            segments = max(FEWEST_SEGMENTS, round(shape.rate * WINDOW_SECONDS / SEGMENT_BITS))
            command = [sys.executable, str(Path(__file__).with_name("slow_host.py")), str(segments)]
            started = [bed.start(host, command) for host in range(shape.hosts)]
            assert [each.wait(60) for each in started] == [0] * len(started)
        return bed

    def set_link(self, host: int, nic: int, up: bool) -> None:
        """Takes a NIC's link down, or brings it up."""
        self.bed.set_link(host, nic, up=up)

    def __enter__(self: T) -> T:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._stack.close()

    def kill(self) -> None:
        """Ends the job, and removes the files in /dev/shm that NCCL would have: 70 MB a communicator and host."""
        files = set()
        for pid in _with_descendants([each.pid for each in self.job.processes if each.poll() is None]):
            with contextlib.suppress(OSError):
                files.update(re.findall(r"/dev/shm/nccl-\w+$", Path(f"/proc/{pid}/maps").read_text(), re.M))
        self.job.kill()
        for file in files:
            Path(file).unlink(missing_ok=True)

    def start(
        self,
        function: str,
        launcher: Sequence[str] = UNDER_THESEUS,
        settings: Mapping[str, str] | None = None,
        own_nics: bool = True,
        **arguments: object,
    ) -> None:
        """Starts `function` ("module.name") on all ranks. Their output gathers in `lines`."""
        self.name, self.lines, self._follower = f"job-{secrets.token_hex(4)}", [], None
        self.folder = self._root / self.name
        self.folder.mkdir()
        nics = self.bed.shape.interfaces()
        environment = {
            **self.release.environment(self.folder),
            "PYTHONPATH": str(ROOT),
            "OPENBLAS_NUM_THREADS": "1",
            "THESEUS_JOB_ID": self.name,
            "THESEUS_AGENT": "on",
            "THESEUS_STATE_DIR": str(self._root),
            "NCCL_SOCKET_IFNAME": "=" + ",".join(nics),
            "NCCL_OOB_NET_IFNAME": "=mgmt0",
            "NCCL_MIN_NCHANNELS": str(len(nics)),
            "NCCL_MAX_NCHANNELS": str(len(nics)),
            **(settings or {}),
        }
        (self.folder / "topology.xml").write_text(topology(nics))
        self.job = self.bed.launch(
            [*NAMED_HOST, *launcher, *command_of(function, self.folder, arguments)],
            ranks_per_host=self.ranks_per_host,
            own_nics=own_nics,
            environment=environment,
            on_line=self._hear,
        )

    def results(self, limit: float = 300) -> list[Any]:
        """Waits for the job's end, and returns by rank what its function has returned."""
        self.job.wait(limit)
        return results_in(self.folder, self.ranks)

    def until(self, condition: Callable[[], T], limit: float = 120) -> T:
        """Returns the first true value of `condition()`. Fails if a rank ends first."""
        deadline = time.monotonic() + limit
        while not (value := condition()):
            self.job.pump(0.1)
            assert self.is_whole(), f"a rank has ended:\n{self.said()}"
            assert time.monotonic() < deadline, f"still waiting after {limit} s:\n{self.said()}"
        return value

    def is_whole(self) -> bool:
        """Whether all processes that were started still run."""
        return len(self.job.running()) == len(self.job.processes)

    def said(self, last: int = 100) -> str:
        """Returns the end of the job's output."""
        return "\n".join(f"[{number}] {line}" for number, line in self.lines[-last:])

    def _hear(self, number: int, line: str) -> None:
        self.lines.append((number, line))

    def theseus(self, *words: str, host: int = 0) -> Any:
        """Returns what a command about the job prints with --json on a host; None if it prints nothing."""
        with tempfile.TemporaryFile() as output, open(os.devnull, "w") as errors:
            environment = {**os.environ, "THESEUS_JOB_ID": self.name, "THESEUS_STATE_DIR": str(self._root)}
            command = [*THESEUS, *words, "--json"]
            self.bed.start(host, command, environment=environment, stdout=output.fileno(), stderr=errors.fileno()).wait(
                60
            )
            output.seek(0)
            return json.loads(output.read() or "null")

    def slow_nics(self) -> dict[tuple[int, int], float]:
        """Returns the health that the job log has for each NIC below 1, by (host, NIC)."""
        values = self._attributes().get("nic_health", [])
        return {divmod(index, self.ranks_per_host): value for index, value in enumerate(values) if value < 1}

    def is_watched(self) -> bool:
        """Whether the agents have learned the NICs' usual speed."""
        return any(self._attributes().get("nic_capacity", []))

    def until_watched(self) -> None:
        self.until(self.is_watched)

    def _attributes(self) -> dict[str, list[float]]:
        if self._follower is None:
            self._follower = self._start_follower()
        lines = (self.folder / "attributes").read_text().split("\n")
        return json.loads(lines[-2]) if len(lines) > 1 else {}

    def _start_follower(self) -> HostProcess:
        """Agents answer only on their own host, and a command for each question would take the ranks' processors."""
        with open(self.folder / "attributes", "w") as output:
            command = [sys.executable, "-m", "benchmarks.rigs.follow", self.name]
            return self.bed.start(
                0, command, environment={**os.environ, "PYTHONPATH": str(ROOT)}, stdout=output.fileno()
            )
