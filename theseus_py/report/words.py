"""Numbers, times and users' names as the report writes them."""

from __future__ import annotations

import re
import time

from theseus_common.gain import Gain
from theseus_common.units import format_rate
from theseus_py.record import Bandwidth, Schedule

__all__ = [
    "SHARED", "communicator", "count", "hermod", "level", "moment", "name", "occasions", "percent", "said", "speed",
]  # fmt: skip

SHARED = "other traffic shared it meanwhile, which may be the cause"
_DATED = re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC: (healed: )?")


def name(text: str, longest: int = 100) -> str:
    """Shortens a long name in its middle, since names often differ only at their ends."""
    return text if len(text) <= longest else f"{text[: longest // 2]}…{text[-(longest // 2 - 1) :]}"


def said(text: str) -> str:
    """An event's line without its time and kind, which the report shows beside it."""
    return name(_DATED.sub("", text), 600)


def count(number: int, noun: str) -> str:
    """1 host, 1,024 hosts."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def communicator(row: Bandwidth | Schedule) -> str:
    """Its name and size."""
    return f"{name(row.communicator)} ({count(row.ranks, 'rank')})"


def moment(seconds: float, form: str = "%Y-%m-%d %H:%M:%S") -> str:
    """A Unix time in this machine's time zone."""
    return time.strftime(form, time.localtime(seconds))


def percent(fraction: float) -> str:
    """12 %, and 0.4 %."""
    return f"{100 * fraction:.0f} %" if fraction >= 0.01 or fraction == 0 else f"{100 * fraction:.1g} %"


def speed(bytes_a_second: float) -> str:
    """In bits, as NICs are sold."""
    return format_rate(float(f"{8 * bytes_a_second:.3g}"))


def level(health: float | None) -> str:
    """How slow a NIC is."""
    return "slow" if health is None else "dead" if health == 0 else f"at {percent(health)} of its speed"


def hermod(gain: Gain | None) -> str:
    """What Hermod does for a job that uses it."""
    return "the calls are tagged; " + (gain.conclusion() if gain else "theseus run --hermod-compare measures the gain")


def occasions(number: int, last: float) -> str:
    """When something happened, and how often if more than once."""
    return (f"{number:,} such events, the last at " if number > 1 else "") + moment(last)
