"""Numbers, times and users' names as the report writes them."""

from __future__ import annotations

import re
import time

from theseus_common.units import format_rate

__all__ = ["count", "duration", "moment", "name", "percent", "printable", "said", "size", "speed"]

_DATED = re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC: (healed: )?")


def printable(text: str) -> str:
    """Spells out the characters that would break a line, move the cursor or reverse the direction of writing."""
    return text if text.isprintable() else "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def name(text: str, longest: int = 100) -> str:
    """Shortens a long name in its middle, since names often differ only at their ends."""
    return text if len(text) <= longest else f"{text[: longest // 2]}…{text[-(longest // 2 - 1) :]}"


def said(text: str) -> str:
    """An event's line without its time and kind, which the report shows beside it."""
    return name(_DATED.sub("", text), 400)


def count(number: int, noun: str) -> str:
    """1 host, 1,024 hosts."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def duration(seconds: float) -> str:
    """Three digits up to a minute, and two units above."""
    if seconds == 0:
        return "0 s"
    for below, factor, unit in ((0.9995e-3, 1e6, "µs"), (0.9995, 1e3, "ms"), (59.95, 1.0, "s")):
        if seconds < below:
            return f"{seconds * factor:.3g} {unit}"
    for small, parts, units in ((1, 60, ("min", "s")), (60, 60, ("h", "min")), (3600, 24, ("d", "h"))):
        large, rest = divmod(round(seconds / small), parts)
        if large < {"min": 60, "h": 24, "d": 10_000}[units[0]]:
            return f"{large} {units[0]}" + (f" {rest} {units[1]}" if rest else "")
    return f"{seconds / 86400:.3g} d"


def moment(seconds: float, form: str = "%Y-%m-%d %H:%M:%S") -> str:
    """A Unix time in this machine's time zone."""
    return time.strftime(form, time.localtime(seconds))


def percent(fraction: float) -> str:
    """12 %, and 0.4 %."""
    return f"{100 * fraction:.0f} %" if fraction >= 0.01 or fraction == 0 else f"{100 * fraction:.1g} %"


def speed(bytes_a_second: float) -> str:
    """In bits, as NICs are sold."""
    return format_rate(float(f"{8 * bytes_a_second:.3g}"))


def size(number: int) -> str:
    """In powers of 1024."""
    for factor, unit in ((1 << 40, "TB"), (1 << 30, "GB"), (1 << 20, "MB"), (1 << 10, "KB")):
        if number >= factor:
            return f"{number / factor:.4g} {unit}"
    return f"{number} B"
