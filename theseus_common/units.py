"""Sizes and rates as users write them."""

from __future__ import annotations

import re

__all__ = ["format_rate", "parse_rate", "parse_size"]

_UNITS = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
_RATE_UNITS = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}


def parse_size(text: str, minimum: int = 0) -> int:
    """Returns the bytes of "8", "64K", "1.5G" or "4KiB", in powers of 1024 as in nccl-tests. Raises ValueError."""
    match = re.fullmatch(r"([0-9]{1,30}(?:\.[0-9]+)?)\s*([kmg]?)(?:i?b)?", text.strip().lower())
    if match is None or (size := int(float(match[1]) * _UNITS[match[2]])) < minimum:
        raise ValueError(f"invalid size '{text}': expected e.g. 64K, 16M or 1G")
    return size


def parse_rate(text: str) -> float | None:
    """Returns bit/s of "200mbit", "1Gbit", "2.5gbit" or "25MB" (bytes); None of "none". Raises ValueError."""
    if text.strip().lower() in ("none", "0"):
        return None
    match = re.fullmatch(r"\s*(\d+(?:\.\d*)?)\s*([kmgt]?)(bits?|bps|b)?(?:/s|ps)?\s*", text, re.IGNORECASE)
    if match is None:
        raise ValueError(f"invalid rate '{text}': expected e.g. 200mbit, 1gbit, 25MB (bytes) or none")
    bits = 8.0 if match[3] in ("B", "Bps") else 1.0
    return float(match[1]) * _RATE_UNITS[match[2].lower()] * bits


def format_rate(rate: float) -> str:
    """Returns a rate in bit/s as people write it: 200 Mbit/s."""
    for factor, unit in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if rate >= factor:
            return f"{rate / factor:g} {unit}bit/s"
    return f"{rate:g} bit/s"
