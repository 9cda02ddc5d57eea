"""NVIDIA's NCCL on the virtual testbed: each host has one emulated GPU and one NIC for each of its ranks."""

import contextlib
import json
import os
import re
import secrets
import sys
import tempfile
import time
from pathlib import Path

from gpu_machine.machine import topology

from real_nccl.jobs import TESTS, command_of, results_in
from theseus_py.testbed import Testbed
from theseus_py.testbed.shape import BURST_BYTES, parse_rate

THESEUS = [sys.executable, "-c", "from theseus_py.cli import main; main()"]
# The hosts share a kernel and its name, by which NCCL tells hosts apart.
NAMED_HOST = ["sh", "-c", 'NCCL_HOSTID=host$GROUP_RANK exec "$@"', "sh"]
# What may stand before a rank's command.
STOCK = []
WATCHED = [*THESEUS, "run", "--watch", "--"]
UNDER_THESEUS = [*THESEUS, "run", "--no-check", "--"]
OVER_PLUGIN = [*THESEUS, "run", "--net-plugin", "--"]
# Up to this rate in bit/s, slow_host.py limits TCP's window.
SLOW, WINDOW_SECONDS, SEGMENT_BITS, FEWEST_SEGMENTS = 50e6, 0.01, 1500 * 8, 6
# The usual burst is a whole second of such a NIC, and would hide from probes and short calls that it is slow.
SLOW_BURST = 16 << 10


class Cluster:
    """A testbed, `bed`, that runs one job at a time. NCCL makes one ring for each NIC, over its socket transport."""

    def __init__(self, release, hosts, ranks_per_host, rate):
        self.release, self.ranks_per_host, self.ranks = release, ranks_per_host, hosts * ranks_per_host
        self.job, self.lines, self._follower = None, [], None
        with contextlib.ExitStack() as stack:
            self._root = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
            rate = parse_rate(rate) if isinstance(rate, str) else rate
            is_slow = rate is not None and rate <= SLOW
            burst = SLOW_BURST if is_slow else BURST_BYTES
            self.bed = stack.enter_context(Testbed(hosts, ranks_per_host, rate, burst=burst))
            if is_slow:
                self._fit_tcp()
            self._stack = stack.pop_all()

    def _fit_tcp(self):
        segments = max(FEWEST_SEGMENTS, round(self.bed.shape.rate * WINDOW_SECONDS / SEGMENT_BITS))
        command = [sys.executable, str(Path(__file__).with_name("slow_host.py")), str(segments)]
        started = [self.bed.start(host, command) for host in range(self.bed.shape.hosts)]
        assert [each.wait(60) for each in started] == [0] * len(started)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.job is not None:
            self.kill()
        self._stack.close()

    def kill(self):
        """Ends the job, and removes the files in /dev/shm that NCCL would have: 70 MB a communicator and host."""
        files = set()
        for process in self.job.processes:
            with contextlib.suppress(OSError):
                files.update(re.findall(r"/dev/shm/nccl-\w+$", Path(f"/proc/{process.pid}/maps").read_text(), re.M))
        self.job.kill()
        for file in files:
            Path(file).unlink(missing_ok=True)

    def start(self, function, launcher=UNDER_THESEUS, settings=None, own_nics=True, **arguments):
        """Starts `function` ("module.name" in this folder) on all ranks. Their output gathers in `lines`."""
        self.name, self.lines, self._follower = f"job-{secrets.token_hex(4)}", [], None
        self.folder = self._root / self.name
        self.folder.mkdir()
        nics = self.bed.shape.interfaces()
        environment = {
            **self.release.environment(self.folder),
            "PYTHONPATH": str(TESTS),
            "OPENBLAS_NUM_THREADS": "1",
            "FAKE_POLL": "4000",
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
            on_line=lambda rank, line: self.lines.append((rank, line)),
        )

    def results(self, limit=300):
        """Waits for the job's end, and returns by rank what its function has returned."""
        self.job.wait(limit)
        return results_in(self.folder, self.ranks)

    def until(self, condition, limit=120):
        """Returns the first true value of `condition()`. Fails if a rank ends first."""
        deadline = time.monotonic() + limit
        while not (value := condition()):
            self.job.pump(0.1)
            said = "\n".join(f"[{rank}] {line}" for rank, line in self.lines[-60:])
            assert len(self.job.running()) == self.ranks, f"a rank has ended:\n{said}"
            assert time.monotonic() < deadline, f"still waiting after {limit} s:\n{said}"
        return value

    def theseus(self, *words, host=0):
        """Returns what a command about the job prints with --json on a host; None if it prints nothing."""
        with tempfile.TemporaryFile() as output, open(os.devnull, "w") as errors:
            environment = {**os.environ, "THESEUS_JOB_ID": self.name, "THESEUS_STATE_DIR": str(self._root)}
            command = [*THESEUS, *words, "--json"]
            self.bed.start(host, command, environment=environment, stdout=output.fileno(), stderr=errors.fileno()).wait(
                60
            )
            output.seek(0)
            return json.loads(output.read() or "null")

    def slow_nics(self):
        """Returns the health that the job log has for each NIC below 1, by (host, NIC)."""
        values = self._attributes().get("nic_health", [])
        return {divmod(index, self.ranks_per_host): value for index, value in enumerate(values) if value < 1}

    def is_watched(self):
        """Whether the agents have learned the NICs' usual speed."""
        return any(self._attributes().get("nic_capacity", []))

    def until_watched(self):
        self.until(self.is_watched)

    def _attributes(self):
        if self._follower is None:
            self._follower = self._start_follower()
        lines = (self.folder / "attributes").read_text().split("\n")
        return json.loads(lines[-2]) if len(lines) > 1 else {}

    def _start_follower(self):
        """Agents answer only on their own host, and a command for each question would take the ranks' processors."""
        with open(self.folder / "attributes", "w") as output:
            command = [sys.executable, "-m", "real_nccl.follow", self.name]
            return self.bed.start(
                0, command, environment={**os.environ, "PYTHONPATH": str(TESTS)}, stdout=output.fileno()
            )
