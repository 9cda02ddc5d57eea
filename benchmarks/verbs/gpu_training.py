"""The part `heals` of rdma.py: the scoreboard's `ddp` under plain `theseus run`, through the faults of a NIC."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import cast

from benchmarks.harness import Result, table
from benchmarks.healing.nic_job import JobError
from benchmarks.rigs import cuda_torch
from benchmarks.rigs.machine import topology
from benchmarks.rigs.steps import Program
from benchmarks.rigs.training import HOSTS, THESEUS_RUN, Training, lacking
from benchmarks.scoreboard import heals, measure
from benchmarks.scoreboard.board import Setup
from benchmarks.scoreboard.episodes import FAULTS, on_nccl, under_faults
from benchmarks.verbs.rxe_bed import RxeBed
from theseus_py.testbed import Shape, Testbed
from theseus_py.testbed.job import Job

ROW = "ddp"
NICS = 2
_UNLIMITED = 1e9  # bits per second, far more than the guest can move
_PATIENCE = 120.0  # seconds for a step


class _Training(Training):
    """One GPU a host, and no torchrun: each process that imports PyTorch takes the guest minutes."""

    def _open_bed(self, shape: Shape, stack: contextlib.ExitStack) -> Testbed:
        self._rxe = RxeBed(replace(shape, nics=NICS))
        self._rxe.send_acks_first()
        return cast(Testbed, self._rxe)

    def set_link(self, host: int, nic: int, up: bool) -> None:
        self._rxe.set_link(host, nic, "up" if up else "down")

    def _hear(self, number: int, line: str) -> None:
        super()._hear(number, line)
        print(f"  [{number}] {line}", flush=True)

    def on_gpus(self, script: Sequence[str], launcher: Sequence[str] = THESEUS_RUN, flops: float = 0) -> None:
        command = ["env", "-C", str(self.folder), *launcher, str(cuda_torch.PYTHON), *script]
        self.job = Job(self._rxe, command, [(host, self._rank(host, flops), {}) for host in range(HOSTS)], self._hear)

    def _rank(self, host: int, flops: float) -> dict[str, str]:
        made, devices = self._environment(host, flops), [f"rxe{host}_{nic}" for nic in range(NICS)]
        Path(made["NCCL_TOPO_FILE"]).write_text(topology(devices, NICS, sockets=2))
        made |= {"RANK": str(host), "WORLD_SIZE": str(HOSTS), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        made |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
        # The hosts share a network namespace, so each is told which devices are its own.
        made |= {"NCCL_IB_DISABLE": "0", "NCCL_IB_HCA": "=" + ",".join(devices)}
        return made | {"NCCL_SOCKET_IFNAME": "=lo", "GLOO_SOCKET_IFNAME": "lo"}


class _OnSoftRoce(Setup):
    def hosts_for(self, program: Program, rate: float | None) -> Training:
        return _Training(gpus=1, rate=rate or _UNLIMITED)


def gpu_training(quick: bool) -> Iterator[Result]:
    """The control is NCCL alone, on its own transport over the same devices."""
    if reason := lacking():
        raise JobError(f"heals: {reason}")
    faults, setup, log = ["tenth"] if quick else FAULTS, _OnSoftRoce(), Path(os.devnull)
    try:
        nccl = dict(on_nccl({ROW: heals.SPARE_STEPS + heals.STEPS_OF_FAULT * len(faults)}, setup, log))
        [(_, ours)] = under_faults(nccl, faults, "theseus", setup, _PATIENCE, log)
        heals.tell(ROW, ours)
        if len(ours.steps) > len(nccl[ROW].steps):
            nccl = dict(on_nccl({ROW: len(ours.steps)}, setup, log))
    except measure.JobError as error:
        raise JobError(f"heals: {error}") from error
    cells = {f"{ROW}, {fault}": heals.verdict_of(fault, ours, nccl[ROW]) for fault in faults}
    print(table(heals.HEADERS, heals.lines_of(cells)), flush=True)
    yield from heals.results_of(cells, "theseus")
