"""The result that THESEUS_DETERMINISTIC promises, in plain NumPy. It shares no code with the library."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]


def to_bits(values: Floats, dtype: str) -> NDArray[Any]:
    """Returns the values as a buffer of that type holds them, rounded to the nearest, ties to even."""
    if dtype == "float16":
        return values.astype(np.float16).view(np.uint16)
    bits = values.view(np.uint32)
    return bits if dtype == "float32" else ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype(np.uint16)


def rounded(values: Floats, dtype: str) -> Floats:
    """Returns the nearest values of that type."""
    if dtype == "float16":
        return values.astype(np.float16).astype(np.float32)
    return values if dtype == "float32" else (to_bits(values, dtype).astype(np.uint32) << 16).view(np.float32)


def fixed_order_sum(inputs: Sequence[Floats], hosts: Sequence[int], dtype: str) -> Floats:
    """Adds the ranks of each host, and then up to 32 hosts, from left to right. Every step rounds to `dtype`."""

    def total(parts: Sequence[Floats]) -> Floats:
        return reduce(lambda left, right: rounded(left + right, dtype), parts)

    by_host: dict[int, list[Floats]] = {}
    for values, host in zip(inputs, hosts, strict=True):
        by_host.setdefault(host, []).append(values)
    return total([total(parts) for parts in by_host.values()])


def tree_sum(inputs: Sequence[Floats], dtype: str) -> Floats:
    """Adds neighbours until one value is left. Every step rounds to `dtype`."""
    sums = list(inputs)
    while len(sums) > 1:
        pairs = [rounded(left + right, dtype) for left, right in zip(sums[::2], sums[1::2], strict=False)]
        sums = pairs + sums[2 * len(pairs) :]
    return sums[0]


def leaves_of(rank: int, ranks: int, leaves: range) -> range:
    """Returns the subtree of the leaves, a power of two of them, that is where the rank is in the tree of the ranks."""
    if ranks == 1:
        return leaves
    left, half = 1 << (ranks - 1).bit_length() - 1, len(leaves) // 2
    return leaves_of(rank, left, leaves[:half]) if rank < left else leaves_of(rank - left, ranks - left, leaves[half:])
