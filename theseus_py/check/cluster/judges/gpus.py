"""Judges each GPU by its best rates, beside the GPUs of the same model."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from statistics import median_high

from theseus_py.agent.hardware.judges.symptoms import percent
from theseus_py.check.cluster.hosts import Gpu, Host
from theseus_py.finding import Finding

__all__ = ["Usual", "shares_of", "slow_gpus", "usual_rates"]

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
        lows = [
            {measure: share for measure, share in shares_of(gpu, place, usual).items() if share < _MEASURES[measure][1]}
            for place, gpu in enumerate(host.gpus)
        ]
        is_explained = any("peer" in low for low in lows)
        for gpu, low in zip(host.gpus, lows, strict=True):
            if is_explained:
                low.pop("far_peer", None)
            if low:
                worst = min(low, key=low.__getitem__)
                text = f"{_MEASURES[worst][0]} at {percent(low[worst])} of its peers' rate"
                text += f", and is slow by {len(low) - 1} more of its rates" if len(low) > 1 else ""
                yield (
                    gpu,
                    Finding("gpu_slow", "fault", f"GPU {gpu.pci} of host {host.name} {text}", host.name, gpu=gpu.pci),
                )


def shares_of(gpu: Gpu, place: int, usual: Usual) -> dict[str, float]:
    """Returns each of its rates that is compared, over that of its peers."""
    peers = {
        each: usual.get((gpu.name, each, None if each in ("arithmetic", "memory") else place)) for each in _MEASURES
    }
    return {measure: gpu.rates[measure] / rate for measure, rate in peers.items() if rate and measure in gpu.rates}
