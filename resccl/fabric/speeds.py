"""Speeds and latencies that no file states. Speeds are the makers' nominal bytes a second in one direction."""

from __future__ import annotations

import re
from typing import Literal

LinkKind = Literal["nvlink", "xgmi", "pcie", "cpu", "memory", "network"]

PCIE = 32e9 * 16 / 8 * 128 / 130  # generation 5, 16 lanes
BETWEEN_CPUS = 40e9
SHARED_MEMORY = 10e9  # what one process copies
NIC = 12.5e9
NVLINK = 25e9

#: Seconds that a message takes over one link.
LATENCY: dict[LinkKind, float] = {"nvlink": 0.5e-6, "xgmi": 1e-6, "pcie": 0.3e-6, "cpu": 0.3e-6, "memory": 0.25e-6}
RDMA_LATENCY = 2e-6
TCP_LATENCY = 10e-6

#: Seconds for which a message holds its route beside its bytes, by (ranks are GPUs, it leaves its host).
MESSAGE_GAP = {(True, False): 10e-9, (True, True): 100e-9, (False, False): 200e-9, (False, True): 5e-6}

# PCI device ids of NVIDIA's SXM boards, and all NVLinks of one together.
_SXM = {0x1DB8: 150e9, 0x20B0: 300e9, 0x20B2: 300e9, 0x2330: 450e9, 0x2335: 450e9, 0x2901: 900e9}
_XGMI = {"90a": 50e9, "910": 50e9, "940": 64e9, "941": 64e9, "942": 64e9, "950": 76.8e9}


def pcie_speed(speed: str, width: str) -> float | None:
    """Return the speed of a link that Linux describes as `16.0 GT/s PCIe` and `16`; None where either is unknown."""
    found = re.match(r"\s*(\d{1,3}(?:\.\d+)?)\s*GT/s", speed)
    if found is None or not re.fullmatch(r"\s*[0-9]{1,2}\s*", width):
        return None
    transfers = float(found[1])
    coding = 8 / 10 if transfers < 8 else 128 / 130
    return transfers * 1e9 * coding * int(width) / 8 or None


def nvlink_speed(sm: int) -> float:
    """Return the speed of one NVLink of a GPU of this compute capability (90 for 9.0)."""
    return 50e9 if sm >= 100 else {60: 20e9, 86: 14.0625e9}.get(sm, NVLINK)


def xgmi_speed(architecture: str) -> float:
    """Return the speed of one xGMI link of a GPU of this architecture (`gfx942`, `910`)."""
    return _XGMI.get(architecture.removeprefix("gfx").partition(":")[0], 46e9)


def nvswitch_speed(device: int) -> float | None:
    """Return the speed from an NVIDIA GPU of this PCI device id to its board's NVSwitches; None if it has none."""
    return _SXM.get(device)
