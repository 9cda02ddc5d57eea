"""The first step of a cluster check: which hosts there are, and what they have."""

from __future__ import annotations

import contextlib
import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

import msgspec

from theseus_py import _core
from theseus_py.agent.hardware.judges.cluster import Device
from theseus_py.check.cluster.hosts import Gpu, Host, Nic
from theseus_py.check.cluster.judges.equipment import judge_equipment
from theseus_py.check.cluster.state import PROBES, State
from theseus_py.check.row import Row
from theseus_py.check.runner import Part
from theseus_py.finding import Finding
from theseus_py.report.history import node_name
from theseus_py.report.words import count
from theseus_py.settings import setting

__all__ = ["take_inventory"]

_UNLISTED = "no_inventory"


def _hosts(state: State) -> list[Host]:
    own = _core.host_identity(), setting("THESEUS_HOST") or _core.host_name()
    ranks = defaultdict(list)
    for rank, each in enumerate(state.control.gather(own, tuple[str, str])):
        ranks[each].append(rank)
    names = Counter(name for _, name in ranks)  # containers of one machine may share theirs
    return [
        Host(name if names[name] == 1 else f"{name} (rank {its[0]})", its, node=node_name(name) or name)
        for (_, name), its in ranks.items()
    ]


def _share_cores(state: State) -> None:
    """A launcher may bind each process to a few cores, but one of them may start the parts for all GPUs of its host."""
    masks = state.control.gather(sorted(os.sched_getaffinity(0)), list[int])
    for host in state.hosts:
        cores = {core for rank in host.ranks for core in masks[rank]}
        host.cores = len(cores)
        if state.control.rank in host.ranks:
            with contextlib.suppress(OSError):
                os.sched_setaffinity(0, cores)


def take_inventory(state: State) -> Iterator[Row]:
    """Every launched process takes part, because each may see other NICs and GPUs."""
    state.result.hosts = _hosts(state)
    _share_cores(state)
    places = [(host, rank) for host in state.hosts for rank in host.ranks]
    of_all_ranks = {"THESEUS_NICS": setting("THESEUS_NICS").replace(";", ",")}
    parts = [Part("inventory", f"{PROBES}.inventory", kind, state.limit, {}, of_all_ranks) for kind in ("nics", "gpus")]
    outcomes = state.control.run([(rank, part) for _, rank in places for part in parts], state.limit)
    devices: dict[str, list[Device]] = defaultdict(list)
    versions = set()
    for (host, rank), nics, gpus in zip(places, outcomes[::2], outcomes[1::2], strict=True):
        for what, outcome in (("NICs", nics), ("GPUs", gpus)):
            if outcome.failure and host.name not in state.result.faulty_hosts:
                text = f"host {host.name} cannot list its {what}: {outcome.failure}"
                state.add([Finding(_UNLISTED, "fault", text, host.name)])
        if not nics.failure:
            devices[host.name] += [
                each for each in _take_nics(state, host, nics.rows[0]) if each not in devices[host.name]
            ]
        if not gpus.failure and _take_gpus(state, host, rank, gpus.rows[0]):
            versions.add(gpus.rows[0].values["nccl"])
    state.nccl = "" if "" in versions else ", ".join(sorted(versions))
    faulty = state.result.faulty_hosts
    state.add(judge_equipment([host for host in state.hosts if host.name not in faulty]))
    state.add_links(devices)
    state.pool(_UNLISTED)
    yield Row("inventory", _describe(state.hosts))


def _take_nics(state: State, host: Host, row: Row) -> list[Device]:
    known = {nic.name: nic for nic in (*host.nics, *msgspec.convert(row.values["nics"], list[Nic]))}
    host.nics, host.no_rdma, host.has_rdma_devices = (
        list(known.values()),
        row.values["no_rdma"],
        row.values["has_rdma_devices"],
    )
    state.samples["copy"].append(row.values["copy"])
    return msgspec.convert(row.values["devices"], list[Device])


def _take_gpus(state: State, host: Host, rank: int, row: Row) -> bool:
    """Each GPU belongs to the first process that sees it. Returns whether this one sees any."""
    seen, known = msgspec.convert(row.values["gpus"], list[Gpu]), {gpu.pci for gpu in host.gpus}
    host.gpus += [msgspec.structs.replace(gpu, rank=rank) for gpu in seen if gpu.pci not in known]
    host.driver = row.values["driver"] or host.driver
    state.is_emulated |= row.values["is_emulated"]
    return bool(seen)


def _describe(hosts: Sequence[Host]) -> str:
    nics = [nic for host in hosts for nic in host.nics]
    gpus = Counter(gpu.name for host in hosts for gpu in host.gpus)
    transport = "RDMA" if nics and all(nic.port for nic in nics) else "TCP"
    names = ", ".join(f"{number} x {name}" for name, number in gpus.items()) or "no GPU"
    return f"{count(len(hosts), 'host')}, {count(len(nics), 'NIC')} with {transport}, {names}"
