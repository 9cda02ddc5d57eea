"""Small kernels of the checks' own: one text for NVRTC and for the emulator's compiler, compiled by the driver."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass

from theseus_py import _core

# What one text needs on both sides; the library's own is in csrc/kernels.
_WORDS = """
#pragma once
#if defined(__CUDACC__)
#define THESEUS_KERNEL(name, Parameters, parameters) extern "C" __global__ void name(const Parameters parameters)
#else
#include "drivers/cuda/emu_device.h"
#define __threadfence_system() __atomic_thread_fence(__ATOMIC_SEQ_CST)
#endif
"""
HEADERS = {"check/words.h": _WORDS}

NUMBER = """
struct Out { unsigned* out; };
THESEUS_KERNEL(number, Out, p) {
  const unsigned index = blockIdx.x * blockDim.x + threadIdx.x;
  p.out[index] += index + 1000 * gridDim.x;
}
"""
# 16 bytes a thread and turn: what a plain copy by so many TBs reaches.
COPY = """
struct alignas(16) Vector { unsigned long long low, high; };
struct Copy { Vector* to; const Vector* from; unsigned long long vectors; };
THESEUS_KERNEL(copy, Copy, p) {
  const unsigned long long stride = (unsigned long long)gridDim.x * blockDim.x;
  for (unsigned long long i = (unsigned long long)blockIdx.x * blockDim.x + threadIdx.x; i < p.vectors; i += stride)
    p.to[i] = p.from[i];
}
"""


def source_of(text: str) -> str:
    """Returns what the compiler gets, together with HEADERS."""
    return '#include "check/words.h"\n#line 1 "check.cu"\n' + text


def compiled(driver: _core.Driver, device: int, text: str) -> bytes:
    """Returns the image of these kernels for a device. Raises TheseusError."""
    return driver.compile(device, "check.cu", source_of(text), HEADERS, [])


@dataclass(frozen=True)
class Kernel:
    """A kernel that is loaded on a device."""

    driver: _core.Driver
    device: int
    module: int
    function: int

    @staticmethod
    def load(driver: _core.Driver, device: int, name: str, text: str) -> Kernel:
        return Kernel.load_all(driver, device, [name], compiled(driver, device, text))[0]

    @staticmethod
    def load_all(driver: _core.Driver, device: int, names: Sequence[str], image: bytes) -> list[Kernel]:
        """They share one module."""
        module = driver.load(device, image)
        return [Kernel(driver, device, module, driver.function(device, module, name)) for name in names]

    def launch(self, grid: int, block: int, parameters: bytes, stream: int = 0) -> None:
        self.driver.launch(self.device, self.function, grid, block, 0, stream, parameters, False)

    def unload(self) -> None:
        self.driver.unload(self.device, self.module)


def words(*values: int) -> bytes:
    """Parameters that are pointers and 64-bit numbers."""
    return struct.pack(f"<{len(values)}Q", *values)
