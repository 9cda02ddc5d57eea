"""The result that THESEUS_DETERMINISTIC promises, in plain NumPy. It shares no code with the library."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]


def to_bits(values: Floats, dtype: str) -> NDArray[Any]:
    """Returns the values as a buffer of float32 or bfloat16 holds them, rounded to the nearest, ties to even."""
    bits = values.view(np.uint32)
    return bits if dtype == "float32" else ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype(np.uint16)


def rounded(values: Floats, dtype: str) -> Floats:
    """Returns the nearest values of that type."""
    return values if dtype == "float32" else (to_bits(values, dtype).astype(np.uint32) << 16).view(np.float32)


def fixed_order_sum(inputs: Sequence[Floats], hosts: Sequence[int], dtype: str) -> Floats:
    """Adds the ranks of each host, and then up to 32 hosts, from left to right. Every step rounds to `dtype`."""

    def total(parts: Sequence[Floats]) -> Floats:
        return reduce(lambda left, right: rounded(left + right, dtype), parts)

    by_host: dict[int, list[Floats]] = {}
    for values, host in zip(inputs, hosts, strict=True):
        by_host.setdefault(host, []).append(values)
    return total([total(parts) for parts in by_host.values()])
