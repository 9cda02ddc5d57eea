"""Sizes, rates and times as users write them."""

from __future__ import annotations

import re

__all__ = ["format_duration", "format_rate", "format_size", "parse_rate", "parse_size"]

_UNITS = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
_RATE_UNITS = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}
_SHORT_TIMES = ((0.9995e-6, 1e9, "ns"), (0.9995e-3, 1e6, "us"), (0.9995, 1e3, "ms"), (59.95, 1.0, "s"))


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


def format_size(number: int) -> str:
    """Returns bytes in powers of 1024: 8 B, 1.5 KB."""
    for factor, unit in ((1 << 40, "TB"), (1 << 30, "GB"), (1 << 20, "MB"), (1 << 10, "KB")):
        if number >= factor:
            return f"{number / factor:.4g} {unit}"
    return f"{number} B"


def format_duration(seconds: float) -> str:
    """Returns three digits up to a minute, and two units above: 3.21 us, 2 min 5 s."""
    if seconds == 0:
        return "0 s"
    for below, factor, unit in _SHORT_TIMES:
        if seconds < below:
            return f"{seconds * factor:.3g} {unit}"
    for small, parts, units in ((1, 60, ("min", "s")), (60, 60, ("h", "min")), (3600, 24, ("d", "h"))):
        large, rest = divmod(round(seconds / small), parts)
        if large < {"min": 60, "h": 24, "d": 10_000}[units[0]]:
            return f"{large} {units[0]}" + (f" {rest} {units[1]}" if rest else "")
    return f"{seconds / 86400:.3g} d"
