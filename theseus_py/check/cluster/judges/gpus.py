"""Judges each GPU by its best rates, beside the GPUs of the same model."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from statistics import median_high

from theseus_py.agent.hardware.judges.symptoms import percent
from theseus_py.check.cluster.hosts import Gpu, Host
from theseus_py.finding import Finding

__all__ = ["Usual", "slow_gpus", "usual_rates"]

# What is compared, and the share of its peers' rate below which a GPU is slow. Links also depend on a GPU's socket,
# and a PCIe link that has lost lanes or a generation is at a half.
_MEASURES = {
    "arithmetic": ("computes", 0.8),
    "memory": ("copies in its memory", 0.8),
    "peer": ("copies to other GPUs", 0.6),
    "far_peer": ("copies to its farthest peer", 0.6),
    "to_host": ("copies to the host", 0.6),
    "from_host": ("copies from the host", 0.6),
}
_LEAST_PEERS = 2
Usual = dict[tuple[str, str, int | None], float]  # by model, measure and place in the host; None: at any place


def usual_rates(hosts: Sequence[Host]) -> Usual:
    """Returns the medians. Links are compared among the GPUs at the same place in their hosts, if there are enough."""
    rates: dict[tuple[str, str, int | None], list[float]] = defaultdict(list)
    for host in hosts:
        for place, gpu in enumerate(host.gpus):
            for measure, rate in gpu.rates.items():
                rates[gpu.name, measure, None].append(rate)
                rates[gpu.name, measure, place].append(rate)
    return {key: median_high(found) for key, found in rates.items() if len(found) >= _LEAST_PEERS or key[2] is None}


def slow_gpus(hosts: Sequence[Host], usual: Usual) -> Iterator[tuple[Gpu, Finding]]:
    """Yields each slow GPU. One whose links are all slow is also the farthest peer of the others, which are spared."""
    for host in hosts:
        shares = [_low_shares(gpu, place, usual) for place, gpu in enumerate(host.gpus)]
        is_explained = any("peer" in low for low in shares)
        for gpu, low in zip(host.gpus, shares, strict=True):
            if is_explained:
                low.pop("far_peer", None)
            if low:
                slow = " and ".join(f"{_MEASURES[measure][0]} at {percent(share)}" for measure, share in low.items())
                text = f"GPU {gpu.pci} of host {host.name} {slow} of the rate of its peers"
                yield gpu, Finding("gpu_slow", "fault", text, host.name, gpu=gpu.pci)


def _low_shares(gpu: Gpu, place: int, usual: Usual) -> dict[str, float]:
    low = {}
    for measure, (_, least) in _MEASURES.items():
        peers = usual.get((gpu.name, measure, None if measure in ("arithmetic", "memory") else place))
        if peers and gpu.rates.get(measure, peers) < least * peers:
            low[measure] = gpu.rates[measure] / peers
    return low
