"""Unchanged CUDA training: `[theseus run --] torchrun` on virtual hosts with emulated GPUs and NVIDIA's NCCL."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks.rigs import cuda_torch, real_nccl
from benchmarks.rigs.cluster import THESEUS, Cluster
from benchmarks.rigs.machine import ROOT, RealNccl, topology
from benchmarks.rigs.steps import Program, Step, steps_in
from benchmarks.rigs.verbs import LIBRARY, on_testbed
from theseus_py.report.reader import newest_record, read
from theseus_py.report.summary import Summary
from theseus_py.testbed import JobFailed, missing
from theseus_py.testbed.job import Job

HOSTS = 2
GPU_MEMORY = 16 << 30  # the programs of one job leave their communicators behind, at up to 1.2 GiB a program
THESEUS_RUN = [*THESEUS, "run", "--"]
_RECORD_SECONDS = 30.0  # from the end of a job to that of its record


def lacking(verbs: bool = False, nccl: str = real_nccl.NEWEST) -> str | None:
    """Returns why such jobs cannot run here, or None."""
    if not cuda_torch.python_for(nccl).exists():
        return f"PyTorch's CUDA build for NCCL {nccl} is not installed: run make test-training ALL=1"
    if verbs and not LIBRARY.exists():
        return "the emulated libibverbs is not built: install libibverbs-dev, and run make tests-build"
    return real_nccl.lacking(nccl) or next(iter(missing()), None)


def script_of(*programs: Program) -> list[str]:
    """Returns the arguments of torchrun or Python that run these programs one after the other."""
    return ["-m", "benchmarks.rigs.programs", *map(str, programs)]


def inherited() -> dict[str, str]:
    """This process's environment without its settings, so that a job runs at the defaults."""
    dropped = ("THESEUS_", "NCCL_", "TORCH_", "FAKE_", "PYTHON")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
    return kept | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


def environment_of(
    release: RealNccl, state: Path, host: int, nics: Sequence[str], flops: float = 0, verbs: bool = False
) -> dict[str, str]:
    """Returns the environment of a host with an emulated GPU for each NIC. `state` is its own folder."""
    machine = release.at_defaults(state)
    (state / "topology.xml").write_text(topology(nics, len(nics), sockets=2))
    if verbs:
        machine |= on_testbed(state, host, nics)
        machine["LD_LIBRARY_PATH"] += f":{LIBRARY.parent}"
    return {
        **inherited(),
        **cuda_torch.with_operators(machine, flops, cuda_torch.python_for(release.folder.name)),
        "FAKE_GPUS": str(len(nics)),
        "FAKE_MEMORY": str(GPU_MEMORY),
        "FAKE_LAUNCH_LOG": "1",
        "CUDA_DEVICE_MAX_CONNECTIONS": "1",
        "PET_NODE_RANK": str(host),
        "NCCL_HOSTID": f"host{host}",
        "NCCL_SOCKET_IFNAME": "=" + ",".join(nics),
        "GLOO_SOCKET_IFNAME": "mgmt0",
        "THESEUS_RECORD_DIR": str(state / "records"),
        "THESEUS_STATE_DIR": str(state),
    }


class Training(Cluster):
    """The hosts of one job, with a NIC for each GPU. The job runs in `folder`."""

    def __init__(
        self,
        gpus: int = 2,
        rate: str | float | None = None,
        hosts: int = HOSTS,
        verbs: bool = False,
        nccl: str = real_nccl.NEWEST,
    ) -> None:
        """`verbs`: the NICs have emulated RDMA, with GPUDirect. `nccl`: the release, which also decides PyTorch's."""
        super().__init__(real_nccl.release(nccl), hosts, gpus, rate, verbs)
        self.folder, self._verbs = self._root, verbs
        self._site: dict[str, str] = {}
        self._is_under_theseus = False
        # Only the programs: the checkout itself would also give the ranks Theseus's Python package.
        (self.folder / "benchmarks").symlink_to(ROOT / "benchmarks")

    def install_site_plugin(self) -> None:
        """Gives the hosts a net plugin of their own, as a cloud does."""
        source, library = ROOT / "tests" / "site_plugin" / "sockets.c", self.folder / "libnccl-net-site.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-DVERSION=12", source, "-o", library], check=True)
        nics = ",".join(self.bed.shape.interfaces())
        self._site = {"NCCL_NET_PLUGIN": str(library), "NCCL_NET": "Sockets", "SITE_NICS": nics}

    def on_gpus(self, script: Sequence[str], launcher: Sequence[str] = THESEUS_RUN, flops: float = 0) -> None:
        """Starts torchrun on each host, behind `launcher`. `flops`: the speed of a GPU's matrix products."""
        shape, self._is_under_theseus = self.bed.shape, launcher == THESEUS_RUN
        hosts = [self._environment(host, flops) for host in range(shape.hosts)]
        python = cuda_torch.python_for(self.release.folder.name)
        torchrun = [str(python.with_name("torchrun")), f"--master-addr={shape.management_address(0)}"]
        torchrun += [f"--nnodes={shape.hosts}", f"--nproc-per-node={self.ranks_per_host}"]
        command = ["env", "-C", str(self.folder), *launcher, *torchrun, *script]
        self.job = Job(self.bed, command, [(host, own, {}) for host, own in enumerate(hosts)], self._hear)

    def on_gloo(self, script: Sequence[str]) -> None:
        """Starts the same ranks on CPUs, with this Python's PyTorch and nothing of the emulator."""
        self._is_under_theseus = False
        self.job = self.bed.launch(
            ["env", "-C", str(self.folder), sys.executable, *script, "--device=cpu"],
            ranks_per_host=self.ranks_per_host,
            environment={"GLOO_SOCKET_IFNAME": "mgmt0", "CUDA_VISIBLE_DEVICES": "", "PYTHONDONTWRITEBYTECODE": ""},
            on_line=self._hear,
        )

    def _environment(self, host: int, flops: float) -> dict[str, str]:
        state = self.folder / f"host{host}"
        state.mkdir(0o700, exist_ok=True)  # a later job finds the verdicts
        return environment_of(self.release, state, host, self.bed.shape.interfaces(), flops, self._verbs) | self._site

    def steps(self, program: Program) -> list[Step]:
        """Returns those that have been heard of."""
        return steps_in((line for _, line in self.lines), program.name)

    def stop(self, program: Program) -> None:
        """Asks a program to end after its next step."""
        (self.folder / f"{program.name}.stop").touch()

    def finish(self, limit: float = 600) -> None:
        """Waits for the job's end. Fails with its output, unless all ranks succeed."""
        try:
            self.job.wait(limit)
        except (JobFailed, TimeoutError) as error:
            raise AssertionError(f"{error}:\n{self.said(60 * self.ranks)}") from None  # torchrun says much for each
        if self._is_under_theseus:
            assert any("GPU calls run on" in line for _, line in self.lines), f"Theseus has not run:\n{self.said()}"

    def slow_gpu(self, host: int, gpu: int, factor: float) -> None:
        """Makes a GPU's computation take so many times as long."""
        (new := self.folder / "factor").write_text(str(factor))
        new.rename(self.folder / f"host{host}" / f"slow{gpu}")

    def peak_memory(self) -> int:
        """Returns the most bytes that a rank has held on its GPU."""
        return max(
            (int(peak) for file in self.folder.glob("host*/memory") for peak in file.read_text().split()), default=0
        )

    def launches(self) -> list[list[str]]:
        """Returns by rank the names and grids of the communication kernels so far."""
        return [file.read_text().split("\n")[:-1] for file in sorted(self.folder.glob("host*/launches*"))]

    def kernel_counts(self) -> tuple[int, int]:
        """Returns how many communication kernels all ranks have launched so far: Theseus's, and in all."""
        launches = [each for of_rank in self.launches() for each in of_rank]
        return sum(each.startswith("theseus ") for each in launches), len(launches)

    def report(self) -> Summary | None:
        """Returns what `theseus report` would say now; None without a record."""
        for folder in sorted(self.folder.glob("host*/records")):
            with contextlib.suppress(ValueError):
                return Summary(read(newest_record(folder, "")))
        return None

    def healed_nics(self) -> set[tuple[str, str]]:
        """Returns the hosts and NICs that the report says the traffic has moved off, with a measured gain."""
        report = self.report()
        return {(each.host, each.nic) for each in report.faults if each.healed} if report else set()

    def sent_during(self, program: Program, steps: int, host: int) -> list[int]:
        """Waits for so many more steps, and returns the bytes that each NIC of a host has sent in them."""
        last, before = len(self.steps(program)) + steps, self.bed.bytes()[host]
        self.until(lambda: len(self.steps(program)) >= last, limit=300)
        return [now.sent - then.sent for then, now in zip(before, self.bed.bytes()[host], strict=True)]

    def final_report(self, program: Program) -> Summary:
        """Ends the job, and returns the report of its whole record. Raises AssertionError."""
        self.stop(program)
        self.finish()
        deadline = time.monotonic() + _RECORD_SECONDS
        while not ((report := self.report()) and report.record.ended):
            assert time.monotonic() < deadline, "the job's record has no end"
            time.sleep(0.5)
        return report


def references(*programs: Program, hosts: int = HOSTS, gpus: int = 2) -> dict[str, list[Step]]:
    """Returns by name the steps on gloo. Megatron-Core needs CUDA, so its reference is one GPU that sends nothing."""
    found = {}
    if on_cpus := [each for each in programs if each.name != "megatron"]:
        with Training(gpus, hosts=hosts) as job:
            job.on_gloo(script_of(*on_cpus))
            job.finish()
            found = {each.name: job.steps(each) for each in on_cpus}
    for program in set(programs) - set(on_cpus):
        with Training(gpus=1, hosts=1) as job:
            job.on_gpus(script_of(program), launcher=[])
            job.finish()
            found[program.name] = job.steps(program)
    return found
