"""Training jobs on a virtual leaf-spine cluster, and LEVELLER's own processes beside them."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from benchmarks.leveller.deployment import Deployment, set_tcp
from benchmarks.rigs import real_nccl
from benchmarks.rigs.endless_job import start_logged
from leveller.core.ideal import typical
from theseus_py.testbed import Testbed
from theseus_py.testbed.job import rank_environments

__all__ = ["ON_NCCL", "BedJob", "Cluster", "Shape"]

# The backends that are NVIDIA's NCCL on emulated GPUs: with its own sockets, and with our net plugin.
ON_NCCL = ("nccl", "nccl-plugin")
_RANK = Path(__file__).with_name("leveller_rank.py")
_EAGER = "eager"
# What the guide advises where connections have to wait.
_ADVISED = {
    "tcp_rto_min_us": "2000000",  # from Linux 6.11 on
    "tcp_wmem": "4096 16384 500000",  # half of a queue of the testbed's switches
}
# Up to eight ranks (two per job) share few cores, so a waiting rank yields.
_SETTINGS = {"THESEUS_SPIN": "0", "THESEUS_ADAPT": "off", "THESEUS_AGENT": "off"}


@dataclass(frozen=True)
class Shape:
    """What a job is to do: seconds of compute, and bytes to all-reduce, in each iteration.

    beside: seconds of further compute, while the all-reduce runs
    """

    compute: float
    size: int
    beside: float = 0.0
    weight: float = 1.0


class BedJob:
    """A job of two ranks, one at either leaf."""

    def __init__(self, bed: Testbed, folder: Path, number: int, shape: Shape, backend: str) -> None:
        self.name = f"job{number + 1}"
        self.shape = shape
        self.hosts = (2 * number, 2 * number + 1)
        self.ideal = 0.0
        self._times = folder / f"{self.name}.times"
        self._pause = folder / f"{self.name}.pause"
        self._times.touch()
        self._pause.write_text("0")
        command = [sys.executable, str(_RANK), backend, str(shape.size), str(shape.compute)]
        command += [str(shape.beside), str(self._times), str(self._pause), str(folder / _EAGER)]
        extra = {**_SETTINGS, "LEVELLER_JOB": self.name}
        if backend in ON_NCCL:
            files = {"times": str(self._times), "pause": str(self._pause)}
            arguments = {"count": shape.size // 4, "compute": shape.compute, **files}
            command, settings = real_nccl.rank_of(
                "benchmarks.rigs.traffic.data_parallel",
                arguments,
                folder / self.name,
                theseus=False,
                plugin=backend != "nccl",
            )
            extra |= settings
        environments = rank_environments(bed.shape, self.hosts, 1, number + 1, extra)
        self._ranks = []
        for host, environment in zip(self.hosts, environments, strict=True):
            self._ranks.append(start_logged(bed, host, command, environment, folder / f"{self.name}-{host}.log"))

    def pause(self) -> None:
        """Lets no iteration begin after the next, which rank 1 may have begun already."""
        draft = self._pause.with_suffix(".draft")
        draft.write_text(str(len(self.ends()) + 2))
        draft.replace(self._pause)

    def come_to_rest(self) -> None:
        """After pause(): waits for the last iteration."""
        self._wait_for(int(self._pause.read_text()))

    def _wait_for(self, iterations: int) -> None:
        deadline = time.monotonic() + 120
        while len(self.ends()) < iterations:
            self.check()
            if time.monotonic() > deadline:
                raise RuntimeError(f"{self.name} does not get on")
            time.sleep(0.05)

    def go(self) -> None:
        """Lets iterations go on."""
        self._pause.unlink(missing_ok=True)

    def ends(self) -> list[float]:
        """When each iteration so far was complete (monotonic clock)."""
        return [float(line) for line in self._times.read_text().splitlines()]

    def check(self) -> None:
        """RuntimeError: a rank has ended."""
        for rank in self._ranks:
            if rank.poll() is not None:
                raise RuntimeError(f"a rank of {self.name} ended with {rank.poll()}")

    def measure_alone(self, iterations: int) -> None:
        """Measures the ideal time while every other job pauses, as LEVELLER does."""
        self.go()
        before = len(self.ends())
        self._wait_for(before + iterations)
        self.pause()
        self.come_to_rest()
        ends = self.ends()[before + 1 : before + iterations + 2]
        self.ideal = typical([end - before for before, end in pairwise(ends)])

    def rate(self, begin: float, end: float) -> float:
        """R between two moments: from the first iteration that ends there to the last, so that no part is lost."""
        ends = [each for each in self.ends() if begin <= each <= end]
        if len(ends) < 2:
            return len(ends) * self.ideal / (end - begin)
        return (len(ends) - 1) * self.ideal / (ends[-1] - ends[0])


class Cluster:
    """Two leaves and a spine, whose trunks are the bottleneck; jobs, all of which cross it."""

    def __init__(self, folder: Path, shapes: Sequence[Shape], backend: str, trunk: str) -> None:
        self.folder = folder
        self.bed = Testbed(2 * len(shapes), 1, "1gbit", priorities=True, leaves=2, spines=1, trunk=trunk)
        set_tcp(self.bed, _ADVISED)
        self.jobs = [BedJob(self.bed, folder, number, shape, backend) for number, shape in enumerate(shapes)]

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.bed.close()

    def measure_alone(self, iterations: int) -> None:
        """Measures every job's ideal time, one after the other."""
        for job in self.jobs:
            job.measure_alone(iterations)

    def allow_slack(self, allowed: bool) -> None:
        """Whether the jobs leave their asynchronous calls alone until they need the results."""
        if allowed:
            (self.folder / _EAGER).unlink(missing_ok=True)
        else:
            (self.folder / _EAGER).touch()

    def run(self, policy: str, period: float, settle: float, window: float) -> dict[str, float]:
        """Lets all jobs run under a policy, LEVELLER's processes and all, and returns R of each in the window."""
        for job in self.jobs:
            job.come_to_rest()  # an agent that saw an iteration from before the pause would count that as a loss
        with self._leveller(policy, period):
            for job in self.jobs:
                job.go()
            time.sleep(settle)
            begin = time.monotonic()
            time.sleep(window)
            end = time.monotonic()
            for job in self.jobs:
                job.check()
                job.pause()
        return {job.name: job.rate(begin, end) for job in self.jobs}

    @contextmanager
    def _leveller(self, policy: str, period: float) -> Iterator[None]:
        controller = ["--policy", policy, "--period", str(period), "--ask-every", str(max(0.1, period / 2))]
        jobs = self.folder / "jobs.toml"
        jobs.write_text("\n".join(self._entry(job) for job in self.jobs))
        with Deployment(self.bed, self.folder, [*controller, "--no-profile"], ["--jobs", str(jobs)]) as leveller:
            self._wait_for_marks(leveller)
            yield
            leveller.check()

    def _entry(self, job: BedJob) -> str:
        communicate = max(1e-3, job.ideal - job.shape.compute)
        return (
            f'[[job]]\nname = "{job.name}"\nideal = {job.ideal}\ncompute = {job.shape.compute}\n'
            f"communicate = {communicate}\nweight = {job.shape.weight}\n"
        )

    def _wait_for_marks(self, leveller: Deployment) -> None:
        """Until every agent has marked its job's flows and none was refused."""
        deadline = time.monotonic() + 30
        while True:
            hosts = leveller.status()["hosts"]
            if any(host["refused"] for host in hosts):
                raise RuntimeError(f"marks are refused: {hosts}")
            if len(hosts) == self.bed.shape.hosts and all(host["marked"] for host in hosts):
                return
            if time.monotonic() > deadline:
                raise RuntimeError(f"LEVELLER does not mark all flows: {hosts}")
