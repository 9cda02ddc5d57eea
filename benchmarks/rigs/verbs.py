"""Hosts of the emulated GPU machine with RDMA NICs of the emulated libibverbs, and that library's counters."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from pathlib import Path

from benchmarks.rigs.machine import LIBRARIES, topology

LIBRARY = LIBRARIES.parent / "verbs" / "libibverbs.so.1"
UP, SILENT, DOWN, DEAF, HELD, SLOW, CUT = range(7)  # LinkState of links.h
_SOCKETS = 2


class Traffic(ctypes.Structure):
    """EmulatedTraffic of links.h, followed by EmulatedSideTraffic."""

    _fields_ = [
        *((name, ctypes.c_uint64) for name in ("writes", "bytes", "source", "destination", "pair", "reads")),
        *((name, ctypes.c_uint64) for name in ("padding", "copied", "to_far_gpu", "from_far_gpu")),
    ]


def traffic_of(library: ctypes.CDLL, host: int, nic: int) -> Traffic:
    """Returns what a NIC has moved for this process so far."""
    name, found = b"rxe%d_%d" % (host, nic), Traffic()
    library.emulated_verbs_traffic(name, ctypes.byref(found))
    library.emulated_verbs_side_traffic(name, ctypes.byref(found, Traffic.padding.offset))
    return found


def hgx_host(folder: Path, host: int, gpus: int) -> dict[str, str]:
    """Describes in `folder` a host on which each GPU shares a PCIe switch with one NIC. Returns its settings."""
    names, sysfs = [f"rxe{host}_{nic}" for nic in range(gpus)], folder / "sys"
    for nic, name in enumerate(names):
        switch, port = f"0000:{0xC0 + nic:x}", sysfs / name / "ports" / "1"
        place = sysfs / "devices" / f"pci{switch}" / f"{switch}:00.0" / f"0000:{0xD0 + nic:x}:00.0"
        if place.exists():  # from an earlier job
            continue
        place.mkdir(parents=True)
        port.mkdir(parents=True)
        (sysfs / name / "device").symlink_to(place)
        (place / "numa_node").write_text(str(nic * _SOCKETS // gpus))
        (port / "rate").write_text("100 Gb/sec (4X EDR)\n")
    (folder / "topology.xml").write_text(topology(names, gpus, _SOCKETS))
    return {
        "FAKE_GPUDIRECT": "1",
        "NCCL_GIN_TYPE": "2",  # by the CPU's proxy: otherwise NCCL 2.28.9 crashes on NICs that are not NVIDIA's
        "NCCL_IBVERBS_LIB": str(LIBRARY),
        "NCCL_IB_DISABLE": "0",
        "NCCL_TOPO_FILE": str(folder / "topology.xml"),
        "VERBS_GPU_SWITCHES": "1",
        "VERBS_SYSFS": str(sysfs),
    }


def on_testbed(folder: Path, host: int, interfaces: Sequence[str]) -> dict[str, str]:
    """The same for a virtual host, whose interfaces carry the packets."""
    return hgx_host(folder, host, len(interfaces)) | {"VERBS_INTERFACES": ",".join(interfaces), "THESEUS_NET": "verbs"}
