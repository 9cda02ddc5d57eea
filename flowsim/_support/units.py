"""Sizes as users write them."""

from __future__ import annotations

import re

__all__ = ["parse_size"]

_UNITS = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}


def parse_size(text: str, minimum: int = 0) -> int:
    """Returns the bytes of "8", "64K", "1.5G" or "4KiB", in powers of 1024 as in nccl-tests. Raises ValueError."""
    match = re.fullmatch(r"([0-9]{1,30}(?:\.[0-9]+)?)\s*([kmg]?)(?:i?b)?", text.strip().lower())
    if match is None or (size := int(float(match[1]) * _UNITS[match[2]])) < minimum:
        raise ValueError(f"invalid size '{text}': expected e.g. 64K, 16M or 1G")
    return size
