"""The loads that moe_skew.py runs, and the least time that any schedule needs for them. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from benchmarks.healing.nic_caps import GOODPUT
from benchmarks.moe.traces import Sample

ELEMENT_BYTES = 4


@dataclass(frozen=True)
class Load:
    """How the tokens of a layer are divided among the ranks. All ranks send alike."""

    name: str
    weights: tuple[float, ...]

    @property
    def skew(self) -> float:
        """The largest load over the mean."""
        return max(self.weights) * len(self.weights) / sum(self.weights)

    def counts(self, size: int, combine: bool) -> np.ndarray:
        """Returns elements by sender and receiver, where each rank dispatches `size` bytes, or gets them back."""
        row = np.rint(np.array(self.weights) / sum(self.weights) * size / ELEMENT_BYTES).astype(np.int64)
        matrix: np.ndarray = np.tile(row, (len(row), 1))
        return matrix.T if combine else matrix


def inside_hosts(skew: float, hosts: int, ranks_per_host: int) -> Load:
    """One rank of each host has `skew` times the mean, and all hosts have the same."""
    rest = (ranks_per_host - skew) / (ranks_per_host - 1)
    weights = [
        skew if local == host % ranks_per_host else rest for host in range(hosts) for local in range(ranks_per_host)
    ]
    return Load(f"skew {skew:g} inside hosts", tuple(weights))


def one_hot_rank(skew: float, ranks: int) -> Load:
    """One rank of the job has `skew` times the mean, so its host has more than the others."""
    return Load(f"skew {skew:g} on one rank", (*[(ranks - skew) / (ranks - 1)] * (ranks - 1), skew))


def of_sample(sample: Sample, ranks: int) -> Load:
    """Experts are dealt to the ranks in order. Of more ranks than the job has, those around the busiest are taken.

    Raises ValueError if there are too few.
    """
    tokens = sample.tokens
    if len(tokens) < ranks:
        raise ValueError(
            f"{sample.name} has {len(tokens)} {sample.owner}s, fewer than the job's {ranks} ranks: "
            "lower --hosts or --ranks-per-host"
        )
    if sample.owner == "expert":
        return Load(sample.name, tuple(float(part.sum()) for part in np.array_split(np.array(tokens, float), ranks)))
    first = min(tokens.index(max(tokens)) // ranks * ranks, len(tokens) - ranks)
    return Load(sample.name, tuple(map(float, tokens[first : first + ranks])))


def spread_over_skew(loads: Sequence[Load], count: int) -> list[Load]:
    """Returns up to `count` loads at even steps in the order of their skew, from the least to the most skewed."""
    ordered = sorted(loads, key=lambda load: (load.skew, load.name))
    return [ordered[index] for index in sorted({round(at) for at in np.linspace(0, len(ordered) - 1, count)})]


def bound_seconds(counts: np.ndarray, ranks_per_host: int, rate: float) -> float:
    """Returns what the busiest host sends or receives, over the payload rate of its NICs of `rate` bit/s each."""
    hosts = len(counts) // ranks_per_host
    between = counts.reshape(hosts, ranks_per_host, hosts, ranks_per_host).sum(axis=(1, 3)) * ELEMENT_BYTES
    np.fill_diagonal(between, 0)
    return float(max(between.sum(axis=0).max(), between.sum(axis=1).max()) / (ranks_per_host * rate / 8 * GOODPUT))
