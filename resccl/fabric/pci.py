"""What NCCL's XML and sysfs share: the classes of PCI devices, and NVSwitches that can only be inferred."""

from __future__ import annotations

from collections.abc import Mapping

from resccl.fabric import speeds
from resccl.fabric.host import HostBuilder, NodeKind

NVIDIA, AMD = 0x10DE, 0x1002
NVSWITCH_CLASS = 0x068000
_BOARD = 8  # GPUs; boards of four have direct links


def kind_of(pci_class: int, vendor: int | None) -> NodeKind | None:
    """Return what a device is; None if it moves no data of a collective. A server's VGA chip is no GPU."""
    group = pci_class >> 8
    if group == 0x0302 or (group in (0x0300, 0x0380, 0x1200) and vendor in (NVIDIA, AMD, None, 0, 0xFFFF)):
        return "gpu"
    if group >> 8 == 0x02:
        return "nic"
    return "pcie" if group == 0x0604 else None


def infer_nvswitch(builder: HostBuilder, device_of_gpu: Mapping[int, int | None], seen: bool = False) -> None:
    """Join the GPUs by an NVSwitch if their device ids imply one, and note the outcome. `seen`: one is on the bus."""
    known = {gpu: speeds.nvswitch_speed(device or 0) for gpu, device in device_of_gpu.items()}
    if (seen or len(known) >= _BOARD) and all(known.values()):
        for gpu, speed in known.items():
            builder.join_switch(gpu, speed or 0.0)
        builder.note("no NVLinks are listed; an NVSwitch is assumed from the GPUs' device ids")
    elif len(known) > 1:
        builder.note(
            "no NVLinks are listed, so the GPUs are joined by PCIe alone; if they have some, use the output of "
            "`nvidia-smi topo -m`, or add `nvswitch` in a cluster file"
        )
