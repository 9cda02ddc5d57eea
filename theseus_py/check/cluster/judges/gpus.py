"""Judges each GPU by its best rates, beside the GPUs of the same model."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from statistics import median_high

from theseus_py.agent.hardware.judges.symptoms import percent
from theseus_py.check.cluster.hosts import Gpu, Host
from theseus_py.finding import Finding

__all__ = ["slow_gpus"]

# What is compared, and the share of its peers' rate below which a GPU is slow. Links also depend on a GPU's socket,
# and a PCIe link that has lost lanes or a generation is at a half.
_MEASURES = {
    "arithmetic": ("computes", 0.8),
    "memory": ("copies in its memory", 0.8),
    "peer": ("copies to other GPUs", 0.6),
    "to_host": ("copies to the host", 0.6),
    "from_host": ("copies from the host", 0.6),
}
_LEAST_PEERS = 3


def slow_gpus(hosts: Sequence[Host]) -> Iterator[tuple[Gpu, Finding]]:
    """Yields each slow GPU. Links are compared among the GPUs at the same place in their hosts, if there are enough."""
    rates: dict[tuple[str, str, int | None], list[float]] = defaultdict(list)
    for host in hosts:
        for place, gpu in enumerate(host.gpus):
            for measure, rate in gpu.rates.items():
                rates[gpu.name, measure, None].append(rate)
                rates[gpu.name, measure, place].append(rate)
    usual = {key: median_high(found) for key, found in rates.items() if len(found) >= _LEAST_PEERS or key[2] is None}
    for host in hosts:
        for place, gpu in enumerate(host.gpus):
            slow = []
            for measure in (each for each in _MEASURES if each in gpu.rates):
                verb, least = _MEASURES[measure]
                peers = usual.get((gpu.name, measure, None if measure in ("arithmetic", "memory") else place))
                if peers and gpu.rates[measure] < least * peers:
                    slow.append(f"{verb} at {percent(gpu.rates[measure] / peers)}")
            if slow:
                text = f"GPU {gpu.pci} of host {host.name} {' and '.join(slow)} of the rate of its peers"
                yield gpu, Finding("gpu_slow", "fault", text, host.name, gpu=gpu.pci)
