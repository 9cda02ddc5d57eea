"""The environment that puts a process on the emulated GPU machine, with NVIDIA's NCCL or with a fake one."""

from __future__ import annotations

import os
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The library's usual cache, also for jobs that get another XDG_CACHE_HOME: each kernel takes seconds to compile.
CACHES = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
KERNELS = Path(os.environ.get("THESEUS_KERNEL_CACHE") or CACHES / "theseus" / "kernels")
LIBRARIES = Path(os.environ.get("THESEUS_BUILD_DIR", ROOT / "build")) / "tests" / "gpu_machine"
FAKE_NCCL = LIBRARIES / "fake_nccl" / "22707" / "libnccl.so.2"
RUNTIME = LIBRARIES / "libfake_cudart.so"
GPUS = 4
# For programs that compare GPUs. The host copies ten to thirty times as fast, at a rate that varies threefold.
STEADY_COPIES = {"FAKE_COPY_RATE": "400"}
# The fake NVRTC compiles it into each kernel, which the library's cache cannot know.
_DEVICE_HEADER = ROOT / "csrc" / "drivers" / "cuda" / "emu_device.h"


def environment(state: Path, nccl: Path = FAKE_NCCL) -> dict[str, str]:
    """`state` is a folder for the machine's verdicts and messages."""
    return {
        "LD_LIBRARY_PATH": f"{LIBRARIES}:{nccl.parent}",
        "FAKE_MACHINE": str(state),
        "XDG_CACHE_HOME": str(state),
        # NVIDIA's own libraries may be installed, and the fake NVRTC takes seconds for each kernel.
        "THESEUS_NVRTC": str(LIBRARIES / "libcuda.so.1"),
        "THESEUS_NCCL": "",  # the developer's own must not reach this machine
        "THESEUS_KERNEL_CACHE": str(KERNELS / f"machine-{zlib.crc32(_DEVICE_HEADER.read_bytes()):08x}"),
    }


def on_own_core(variable: str) -> list[str]:
    """The start of a command whose GPUs compute on a core of their own, chosen by the host's number in `variable`.

    Real GPUs of different hosts do not slow each other down.
    """
    cores = " ".join(map(str, sorted(os.sched_getaffinity(0))))
    return ["bash", "-c", f'cores=({cores}); exec taskset -c ${{cores[{variable} % ${{#cores[@]}}]}} "$@"', "bash"]


def with_runtime(state: Path) -> dict[str, str]:
    """For a program that uses the CUDA runtime, such as PyTorch or CuPy."""
    return {**environment(state), "LD_PRELOAD": str(RUNTIME), "FAKE_GPUS": str(GPUS), "FAKE_DRIVER": "13000"}


def topology(nics: Sequence[str] = (), gpus: int = GPUS, sockets: int = 0) -> str:
    """GPUs on one NVSwitch, in the format of NCCL_TOPO_FILE. NCCL needs every attribute, as /sys has none of them.

    Each of the interfaces `nics` is nearest to one GPU. Sockets have no GPUDirect, so only a processor makes it so,
    and each GPU gets its own. With `sockets`, so many processors share them, each GPU and its NIC on a PCIe switch.
    """
    link = 'link_speed="32.0 GT/s PCIe" link_width="16"'
    pci = f'vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x16c1" {link}'
    devices = [
        f'<pci busid="0000:{0xE0 + gpu:x}:00.0" class="0x030200" {pci}>'
        f'<gpu dev="{gpu}" sm="90"><nvlink target="0000:ff:00.0" count="18" tclass="0x068000"/></gpu></pci>'
        for gpu in range(gpus)
    ]
    for place, name in enumerate(nics):
        nic = f'<nic><net name="{name}" speed="100000"/></nic>'
        devices[place] += f'<pci busid="0000:{0xD0 + place:x}:00.0" class="0x020000" {pci}>{nic}</pci>'
    cpu = 'affinity="ffffffff" arch="x86_64" vendor="GenuineIntel" familyid="6" modelid="143"'
    groups = devices if nics else ["".join(devices)]
    if sockets:
        switches = [
            f'<pci busid="0000:{0xC0 + place:x}:00.0" class="0x060400" {pci}>{below}</pci>'
            for place, below in enumerate(devices)
        ]
        size = -(-gpus // sockets)
        groups = ["".join(switches[first : first + size]) for first in range(0, gpus, size)]
    cpus = "".join(f'<cpu numaid="{node}" {cpu}>{group}</cpu>' for node, group in enumerate(groups))
    return f'<system version="1">{cpus}</system>\n'


@dataclass(frozen=True)
class RealNccl:
    """A release that nccl_wheel.py has installed."""

    folder: Path

    @property
    def version(self) -> tuple[int, ...]:
        return tuple(map(int, self.folder.name.split(".")))

    @property
    def library(self) -> Path:
        return self.folder / "nvidia" / "nccl" / "lib" / "libnccl.so.2"

    def at_defaults(self, state: Path) -> dict[str, str]:
        """A program that loads libnccl.so.2 gets NVIDIA's."""
        (state / "topology.xml").write_text(topology())
        return {
            **environment(state, self.library),
            "LD_PRELOAD": str(RUNTIME),
            "FAKE_PTX": str(self.folder / "ptx"),
            "FAKE_GPUS": str(GPUS),
            "FAKE_DRIVER": "13000",
            "FAKE_YIELD": "300",
            "NCCL_TOPO_FILE": str(state / "topology.xml"),
            "NCCL_SOCKET_IFNAME": "=lo",
            "NCCL_IB_DISABLE": "1",  # the system's RDMA devices are no part of this machine
        }

    def environment(self, state: Path) -> dict[str, str]:
        """The same with cheap communicators, for tests that make many."""
        return {
            **self.at_defaults(state),
            "NCCL_RAS_ENABLE": "0",  # its port is fixed, and these jobs run side by side
            # Each channel has its own buffers, which are cleared when they are made.
            "NCCL_MAX_NCHANNELS": "2",
            "NCCL_BUFFSIZE": str(256 << 10),
        }
