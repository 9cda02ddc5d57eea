"""Joins each reader with its judges. A source belongs to one thread and to one run of a job."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple, Protocol

from theseus_py import _core
from theseus_py.agent.hardware.judges.cluster import Device, Facts
from theseus_py.agent.hardware.judges.gpu import GpuJudge
from theseus_py.agent.hardware.judges.nic import NicJudge
from theseus_py.agent.hardware.judges.symptoms import Part, Symptoms
from theseus_py.agent.hardware.judges.traffic import LossJudge, SharingJudge, rdma_loads, tcp_load
from theseus_py.agent.hardware.readers.nvml import Gpu, Nvml, uses_cuda
from theseus_py.agent.hardware.readers.sysfs import NicReader
from theseus_py.agent.hardware.readers.traffic import RdmaReader, TcpReader
from theseus_py.healing.layout import NicInfo

__all__ = ["Gpus", "Job", "Nics", "Result", "Source", "Traffic"]

# These reads go to a device's firmware.
_COUNTER_SECONDS = 5.0
_MEMORY_SECONDS = 30.0


class Job(NamedTuple):
    """The job's part on this host."""

    pids: frozenset[int] = frozenset()
    nics: tuple[NicInfo, ...] = ()
    pages: tuple[_core.FlowPage, ...] = ()
    usual: float = 0.0  # the bytes per second of a healthy NIC, as the monitor has learned them; 0: not known


class Result(NamedTuple):
    """Of one reading."""

    symptoms: Mapping[Part, Symptoms]
    facts: Facts = Facts()


class Source(Protocol):
    """Its constructor does no I/O."""

    def read(self, now: float, job: Job) -> Result:
        """Takes one reading."""

    def close(self) -> None:
        """Releases what it holds."""
        return


class Nics(Source):
    """The NICs' links and errors."""

    def __init__(self, sysfs: Path) -> None:
        self._sysfs = sysfs
        self._nics: dict[str, tuple[NicReader, NicJudge]] = {}
        self._count_at = 0.0

    def read(self, now: float, job: Job) -> Result:
        for nic in job.nics:
            if nic.name not in self._nics:
                self._nics[nic.name] = NicReader(self._sysfs, nic.name, nic.address), NicJudge()
        if counts := now >= self._count_at:
            self._count_at = now + _COUNTER_SECONDS
        symptoms, devices = {}, []
        for name, (reader, judge) in self._nics.items():
            symptoms[Part(name)] = judge.take(now, reader.state(), reader.counters() if counts else None)
            if reader.model and any(judge.links.best.values):
                devices.append(Device(Part(name), reader.model, judge.links.best))
        return Result(symptoms, Facts(tuple(devices)))


class Traffic(Source):
    """Others' traffic on the NICs, and the job's lost packets. A NIC may carry both TCP and RDMA."""

    def __init__(self, sysfs: Path) -> None:
        self._sysfs = sysfs
        self._tcp, self._rdma, self._loss = TcpReader(), RdmaReader(), LossJudge()
        self._sharing: dict[str, SharingJudge] = defaultdict(SharingJudge)
        self._ports: dict[str, Path] = {}
        self._addresses: dict[str, str] = {}
        self._speeds: dict[str, float] = {}
        self._read_at = -1.0

    def read(self, now: float, job: Job) -> Result:
        seconds, self._read_at = now - self._read_at, now
        for nic in job.nics:
            if nic.name not in self._speeds:
                self._add(nic)
        transfers = self._tcp.read(dict(self._addresses), job.pids)
        rdma = rdma_loads(self._rdma.read(self._ports, {nic.id: nic.name for nic in job.nics}, job.pages), seconds)
        symptoms = {}
        for name, speed in self._speeds.items():
            load = tcp_load([each for each in transfers if each.nic == name], seconds)
            usual = job.usual or speed  # TCP seldom fills a link
            if name in rdma and rdma[name].others > load.others:
                load, usual = rdma[name], speed or job.usual
            symptoms[Part(name)] = self._sharing[name].take(now, load, usual)
        paths = self._loss.take(now, (each for each in transfers if not symptoms[Part(each.nic)]))
        return Result(symptoms, Facts((), tuple(self._addresses.items()), paths))

    def _add(self, nic: NicInfo) -> None:
        reader = NicReader(self._sysfs, nic.name, nic.address)
        self._speeds[nic.name] = reader.state().link.speed if reader.model else 0.0  # a veth's is made up
        if reader.port is not None and reader.port not in self._ports.values():
            self._ports[nic.name] = reader.port
        if not reader.is_named_by_port:  # or else its address is some other interface's
            self._addresses.setdefault(nic.address.partition("%")[0], nic.name)


class Gpus(Source):
    """The GPUs of the job's processes. A job without CUDA never loads NVML."""

    def __init__(self, library: str) -> None:
        self._library = library
        self._nvml: Nvml | None = None
        self._judges: dict[Gpu, GpuJudge] = defaultdict(GpuJudge)
        self._pids: frozenset[int] = frozenset()
        self._changed_at = self._search_at = self._memory_at = 0.0

    def read(self, now: float, job: Job) -> Result:
        if job.pids - self._pids:
            self._pids, self._changed_at, self._search_at = job.pids, now, now
        if now >= self._search_at:  # ever more rarely, since a process seldom takes a GPU late
            self._search_at = now + max(4.0, now - self._changed_at)
            self._search([pid for pid in job.pids if uses_cuda(pid)])
        if self._nvml is None:
            return Result({})
        if memory := now >= self._memory_at or len(self._nvml.gpus) > len(self._judges):
            self._memory_at = now + _MEMORY_SECONDS
        symptoms, devices = {}, []
        for gpu, state in self._nvml.read(memory=memory).items():
            part, judge = Part(gpu=gpu.address), self._judges[gpu]
            peers = (its for other, its in self._judges.items() if other != gpu and other.model == gpu.model)
            symptoms[part] = judge.take(now, state, peers)
            if judge.links.best.lanes:
                devices.append(Device(part, gpu.model, judge.links.best))
        return Result(symptoms, Facts(tuple(devices)))

    def watch(self, address: str) -> None:
        """Adds the GPU at this PCI address, whichever process uses it."""
        with contextlib.suppress(OSError):
            self._nvml = self._nvml or Nvml(self._library)
            self._nvml.add(gpu for gpu in self._nvml.visible() if gpu.address == address)

    def _search(self, pids: list[int]) -> None:
        if pids:
            with contextlib.suppress(OSError):
                self._nvml = self._nvml or Nvml(self._library)
                self._nvml.find(pids)

    def close(self) -> None:
        if self._nvml is not None:
            self._nvml.close()
