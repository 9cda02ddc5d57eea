"""Unchanged training on two virtual hosts with two NICs each: on NCCL alone, and in each way under Theseus."""

from __future__ import annotations

import contextlib
import importlib.util
import itertools
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.rigs import cuda_torch, real_nccl
from benchmarks.rigs.cluster import BURST_BYTES
from benchmarks.rigs.machine import ROOT
from benchmarks.rigs.steps import Program, Step, differences, steps_in
from benchmarks.rigs.training import THESEUS_RUN, environment_of, inherited, script_of
from theseus_common.supervisor import Process
from theseus_common.units import format_duration
from theseus_py.check.row import BAD, GOOD, LEFT_OUT, Row, shorten
from theseus_py.spawn import free_port
from theseus_py.testbed import JobFailed, Testbed, missing
from theseus_py.testbed.job import Job

PART = "training"
EMULATED_NCCL = "2.28.9"  # with PyTorch 2.11 on Python 3.12, as many machines with GPUs have them
_HOSTS = _NICS = 2
_FAULT_STEP, _SLOW = 10, 0.1
_JAX = Program("jax", 60)
_LAST_STEPS = 5  # whose time counts


@dataclass(frozen=True)
class _Way:
    name: str
    launcher: Sequence[str]
    says: str = ""  # in the job's output, which shows that it has run this way
    has_same_bits: bool = True
    has_slow_nic: bool = False


_ON_PLUGIN, _ON_THESEUS = "Using network Theseus", " is ready"  # lines of NCCL's log, and of ours
_ALONE = _Way("NCCL alone", [])
_WAYS = (
    _Way("theseus run", THESEUS_RUN, _ON_PLUGIN),
    _Way("our kernels", ["env", "THESEUS_DEVICE=cuda", *THESEUS_RUN], _ON_THESEUS, has_same_bits=False),
    _Way("theseus run, one NIC at a tenth", THESEUS_RUN, _ON_PLUGIN, has_slow_nic=True),
)


def _step_time(steps: Sequence[Step]) -> float:
    return statistics.median(now.end - before.end for before, now in itertools.pairwise(steps[-_LAST_STEPS - 1 :]))


class _Loopback:
    """Hosts that are only names, for a kernel without veth, bridges or tbf."""

    def start(
        self,
        host: int,
        command: Sequence[str],
        *,
        environment: Mapping[str, str],
        stdout: int,
        stderr: int,
        **_: object,
    ) -> Process:
        return subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr)


class _Jobs:
    """Jobs on the same hosts, one after the other. The hosts divide the GPUs, or share the only one."""

    def __init__(self, bed: Testbed | None, folder: Path, gpus: int, emulated: bool, seconds: float) -> None:
        self._bed, self._folder, self._emulated, self._seconds = bed, folder, emulated, seconds
        self._gpus, self._each = gpus, 1 if emulated else max(1, gpus // _HOSTS)
        (folder / "benchmarks").symlink_to(ROOT / "benchmarks")

    def _environment(self, host: int, way: _Way) -> dict[str, str]:
        (state := self._folder / f"host{host}").mkdir(0o700, exist_ok=True)
        nics = self._bed.shape.interfaces() if self._bed else ["lo"]
        own = {"GLOO_SOCKET_IFNAME": "mgmt0" if self._bed else "lo", "NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "INIT"}
        if way.launcher and not self._bed:
            own["NCCL_NET_PLUGIN"] = "theseus"  # a host with one NIC would not get it
        if self._emulated:
            return environment_of(real_nccl.release(EMULATED_NCCL), state, host, nics) | own
        visible = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(self._gpus)))).split(",")
        return inherited() | {
            **own,
            "CUDA_VISIBLE_DEVICES": ",".join(visible[host * self._each % self._gpus :][: self._each]),
            "PET_NODE_RANK": str(host),
            "NCCL_HOSTID": f"host{host}",
            "NCCL_SOCKET_IFNAME": "=" + ",".join(nics),
            "NCCL_IB_DISABLE": "1",  # the machine's RDMA devices belong to neither host
            **{f"THESEUS_{kind}_DIR": str(state / kind.lower()) for kind in ("STATE", "RECORD", "CHECK")},
        }

    def _command(self, programs: Sequence[Program]) -> list[str]:
        first = self._bed.shape.management_address(0) if self._bed else "127.0.0.1"
        if programs == [_JAX]:
            # The hosts may share a GPU, and the same kernels must be chosen in both jobs.
            settings = ["env", "XLA_PYTHON_CLIENT_PREALLOCATE=false", "XLA_FLAGS=--xla_gpu_autotune_level=0"]
            arguments = [f"{first}:{free_port()}", str(_HOSTS), str(_JAX.steps)]
            return [*settings, sys.executable, str(Path(__file__).with_name("jax_job.py")), *arguments]
        python = cuda_torch.python_for(EMULATED_NCCL) if self._emulated else sys.executable
        torchrun = [str(python), "-m", "torch.distributed.run", f"--nnodes={_HOSTS}", f"--nproc-per-node={self._each}"]
        return [*torchrun, f"--master-addr={first}", *script_of(*programs)]

    def run(self, way: _Way, programs: Sequence[Program]) -> tuple[list[str], str]:
        """Returns the job's output, and why it has failed, if it has."""
        lines: list[str] = []

        def hear(_: int, line: str) -> None:
            lines.append(line)
            if self._bed and way.has_slow_nic and f" step {_FAULT_STEP} " in line:
                self._bed.cap(1, 0, _SLOW)

        command = ["env", "-C", str(self._folder), *way.launcher, *self._command(programs)]
        hosts = [(host, self._environment(host, way), dict[str, int]()) for host in range(_HOSTS)]
        try:
            Job(self._bed or _Loopback(), command, hosts, hear).wait(self._seconds)
        except (JobFailed, TimeoutError) as error:
            return lines, shorten(next((line for line in lines if "Error" in line), str(error)), 300)
        if not any(way.says in line for line in lines):
            said = " ".join(line for line in lines if line.startswith("theseus: "))
            return lines, f'it does not say "{way.says}", but: {said}'
        return lines, ""


def _row(way: _Way, program: Program, steps: Sequence[Step], reference: Sequence[Step]) -> Row:
    wrong = differences(steps, reference, 0 if way.has_same_bits else program.tolerance)
    if len(steps) != program.steps:
        return Row(PART, f"{program.name}, {way.name}", BAD, note=f"it has {len(steps)} of {program.steps} steps")
    seconds, alone = _step_time(steps), _step_time(reference)
    if way.has_slow_nic and seconds > alone / _SLOW / 2:
        wrong.append("its steps have not healed")
    against = "the same bits" if way.has_same_bits else "the same losses within rounding"
    against += f" as NCCL alone, whose healthy step takes {format_duration(alone)}"
    measured = f"{len(steps)} steps of {format_duration(seconds)}"
    return Row(PART, f"{program.name}, {way.name}", BAD if wrong else GOOD, measured, against, "; ".join(wrong[:2]))


def _beside_nccl(jobs: _Jobs, ways: Sequence[_Way], programs: Sequence[Program]) -> Iterator[Row]:
    """Only the first program runs with a slow NIC."""
    references = {}
    for way in (_ALONE, *ways):
        chosen = programs[:1] if way.has_slow_nic else programs
        lines, failure = jobs.run(way, chosen)
        if failure:
            yield Row(PART, f"{programs[0].name}, {way.name}", BAD, note=failure, values={"said": lines})
        if way is _ALONE:
            references = {each: steps_in(lines, each.name) for each in programs}
            continue
        for program in chosen:
            if len(references[program]) == program.steps:
                yield _row(way, program, steps_in(lines, program.name), references[program])


def compare(gpus: int, emulated: bool, seconds: float, uses_jax: bool = False) -> Iterator[Row]:
    """A part. `seconds`: for each of its jobs, of which PyTorch has four and JAX two."""
    if uses_jax and (emulated or importlib.util.find_spec("jax") is None):
        yield Row(PART, _JAX.name, LEFT_OUT, note="it needs a real GPU, and JAX in this Python")
        return
    ways = list(_WAYS)
    if lacks := missing(priorities=False):
        yield Row(PART, ways.pop().name, LEFT_OUT, note=f"the hosts talk over loopback, because {lacks[0]}")
    width, tokens, rate = (128, 16, "50mbit") if emulated else (512, 256, "1gbit")
    others = [Program(name, 10, width, tokens=tokens) for name in ("fsdp", "fsdp_bf16", "moe", "graph")]
    programs = [Program("ddp", 60, width, tokens=tokens), *others]
    if uses_jax:
        programs, ways = [_JAX], [_WAYS[0] if lacks else _WAYS[-1]]
    hosts = contextlib.nullcontext() if lacks else Testbed(_HOSTS, _NICS, rate, burst=BURST_BYTES)
    with tempfile.TemporaryDirectory() as folder, hosts as bed:
        yield from _beside_nccl(_Jobs(bed, Path(folder), gpus, emulated, seconds), ways, programs)
