"""The kernel's byte counters of the NICs, which include the traffic of all processes."""

from __future__ import annotations

import functools
from pathlib import Path

from theseus_py import _core

__all__ = ["Traffic", "add_nic", "traffic_of"]

Traffic = tuple[int, int]  # bytes sent, bytes received
# Not /sys/class/net: that shows the network namespace that it was mounted in.
_COUNTERS = Path("/proc/self/net/dev")


def traffic_of(address: str) -> Traffic | None:
    """Returns the counters of the local NIC with this address; None if they are unavailable."""
    name = _names().get(address)
    try:
        lines = [] if name is None else _COUNTERS.read_text().splitlines()
        fields = next(line.split(":")[1].split() for line in lines if line.split(":")[0].strip() == name)
        return int(fields[8]), int(fields[0])
    except (OSError, ValueError, IndexError, StopIteration):
        return None


def add_nic(address: str, name: str) -> None:
    """Makes a NIC known that only other ranks list in their settings."""
    _names()[address] = name


@functools.cache
def _names() -> dict[str, str]:
    try:
        rails = _core.local_rails()
    except RuntimeError:
        return {}
    return {address.rpartition(":")[0].strip("[]"): name for name, addresses in rails for address in addresses}
