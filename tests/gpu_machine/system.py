"""Chooses the GPUs of a test: the system's where it has enough of them, and otherwise emulated ones."""

import functools
import os
import subprocess
import sys
from pathlib import Path

# Where tests/emu keeps the kernels that it compiled: each takes seconds.
KERNELS = Path(__file__).resolve().parents[2] / "build" / "tests" / "kernels"
COUNT = """import ctypes
driver, count = ctypes.CDLL("libcuda.so.1"), ctypes.c_int()
print(count.value if driver.cuInit(0) == 0 and driver.cuDeviceGetCount(ctypes.byref(count)) == 0 else 0)"""


@functools.cache
def system_gpus() -> int:
    """Asks in another process, because a child that is forked after cuInit cannot use CUDA."""
    asked = subprocess.run([sys.executable, "-S", "-c", COUNT], capture_output=True, text=True, timeout=120)
    return int(asked.stdout or 0)


def gpu_settings(gpus: int) -> dict[str, str]:
    """The settings that give Theseus's own kernels at least so many GPUs."""
    settings = {"THESEUS_DEVICE": "cuda" if system_gpus() >= gpus else "cuda-emu", "THESEUS_KERNEL_CACHE": str(KERNELS)}
    # Some tests drop all inherited settings, and this one belongs to the system.
    return settings | {name: os.environ[name] for name in ["THESEUS_NVRTC"] if name in os.environ}
