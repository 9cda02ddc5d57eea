"""Puts the constants of Theseus's models beside what a cluster check has measured."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from statistics import median

from theseus_py import _core, gpu_model
from theseus_py.check.cluster.hosts import Host
from theseus_py.check.cluster.result import Assumption

__all__ = ["assumptions_of"]

# The model of detours in benchmarks/RESULTS.md assumes this of a PCIe link, and of a NIC that writes to itself.
_PCIE_RATE = 55e9


def _median(values: Iterable[float]) -> float | None:
    found = [value for value in values if value]
    return median(found) if found else None


def assumptions_of(hosts: Sequence[Host], samples: Mapping[str, Sequence[float]]) -> list[Assumption]:
    """`samples` has those of "copy" in host memory, of a hop's "latency", and of an RDMA port's "loopback"."""
    gpus = [gpu for host in hosts for gpu in host.gpus]
    nics = [nic for host in hosts for nic in host.nics]
    speed, rate = _median(nic.speed for nic in nics), _median(nic.sends for nic in nics)
    profile = gpu_model.Gpus.named(gpus[0].name, gpus[0].sm)._replace(nic_rate=speed or 0) if gpus else None
    assumed = _core.model_constants(profile)

    def of_gpus(measure: str) -> float | None:
        return _median(gpu.rates.get(measure, 0.0) for gpu in gpus)

    found = [
        Assumption("host memory: a copy", "B/s", assumed["host_copy_rate"], _median(samples["copy"])),
        Assumption("host memory: one NIC", "B/s", assumed["host_nic_rate"], rate),
        Assumption("host memory: a hop between hosts", "s", assumed["host_net_step"], _median(samples["latency"])),
    ]
    if not gpus:
        return found
    fences = of_gpus("fences")
    of_kernels = [
        Assumption("kernels: one NIC", "B/s", assumed["nic_rate"], rate),
        Assumption("kernels: all links of a GPU", "B/s", assumed["link_rate"], of_gpus("peer")),
        Assumption("kernels: between the halves of a host", "B/s", assumed["bisection_rate"], of_gpus("far_peer")),
        Assumption("kernels: a thread block in its GPU", "B/s", assumed["block_local_rate"], of_gpus("block_local")),
        Assumption("kernels: a thread block to a peer", "B/s", assumed["block_peer_rate"], of_gpus("block_peer")),
        Assumption("kernels: a system fence", "s", assumed["round_trip"], fences and 1 / fences),
    ]
    return [
        *found,
        *(each for each in of_kernels if each.assumed),
        Assumption("detours: PCIe to the host", "B/s", _PCIE_RATE, of_gpus("to_host")),
        Assumption("detours: PCIe from the host", "B/s", _PCIE_RATE, of_gpus("from_host")),
        Assumption("detours: a NIC writing to itself", "B/s", _PCIE_RATE, _median(samples["loopback"])),
    ]
