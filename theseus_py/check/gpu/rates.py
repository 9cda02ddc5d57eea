"""Measures each GPU of a host alone: its memory, its arithmetic and its links, and what NVML says under that load."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence

import msgspec
import numpy as np

from theseus_py import device
from theseus_py.agent.hardware.readers.nvml import LIBRARY
from theseus_py.agent.hardware.sources import Gpus, Job
from theseus_py.check.gpu.kernels import Kernel, words
from theseus_py.check.row import Row

KERNELS = """
struct alignas(16) Vector { unsigned long long low, high; };
struct Work { void* to; const void* from; unsigned long long count; };

// Enough loads are in flight for one thread block to reach its rate, and not the memory's latency.
THESEUS_KERNEL(copy, Work, p) {
  constexpr int kLoads = 16;
  Vector* to = static_cast<Vector*>(p.to);
  const Vector* from = static_cast<const Vector*>(p.from);
  for (unsigned long long i = threadIdx.x; i + (kLoads - 1) * blockDim.x < p.count; i += kLoads * blockDim.x) {
    Vector held[kLoads];
#pragma unroll
    for (int k = 0; k < kLoads; ++k) held[k] = from[i + k * blockDim.x];
#pragma unroll
    for (int k = 0; k < kLoads; ++k) to[i + k * blockDim.x] = held[k];
  }
}

// All thread blocks compute the same.
THESEUS_KERNEL(mix, Work, p) {
  unsigned value = threadIdx.x;
  for (unsigned i = 0; i < p.count; ++i) value = (value ^ (value >> 15)) * 2891336453u + i;
  static_cast<unsigned*>(p.to)[blockIdx.x * blockDim.x + threadIdx.x] = value;
}

THESEUS_KERNEL(fence, Work, p) {
  for (unsigned i = 0; i < p.count; ++i) {
    *static_cast<volatile unsigned*>(p.to) = i;
    __threadfence_system();
  }
}
"""
NAMES = ("copy", "mix", "fence")
_FIRST_BYTES, _MOST_BYTES, _GROWTH = 256 << 10, 256 << 20, 4
_FIRST_ROUNDS, _MOST_ROUNDS = 64, 1 << 24
# Long enough to hide a launch, and so short that one of the samples is not disturbed.
_SAMPLE_SECONDS, _SAMPLES = 0.002, 5
THREADS = 512
_READINGS = 12  # a finding of the agents' judge takes up to ten


def _best_rate(work: Callable[[int], None], stream: device.Stream, amount: int, most: int) -> float:
    """Returns the amount that `work` does in a second."""
    while True:
        times = []
        for _ in range(_SAMPLES):
            start = time.perf_counter()
            work(amount)
            stream.synchronize()
            times.append(time.perf_counter() - start)
        if min(times) >= _SAMPLE_SECONDS or amount * _GROWTH > most:
            return amount / min(times)
        amount *= _GROWTH


class _Gpu:
    def __init__(self, ordinal: int) -> None:
        self._ordinal, self._driver, self._stream = ordinal, device.driver(), device.Stream(ordinal)
        self._copy, self._mix, self._fence = Kernel.load_all(self._driver, ordinal, NAMES, KERNELS)
        info = self._driver.device_info(ordinal)
        self._threads, self._blocks = min(THREADS, info["max_threads"]), 2 * info["multiprocessors"]
        self._source, self._target = (device.empty(_MOST_BYTES, np.uint8, ordinal) for _ in range(2))
        self._rounds = _FIRST_ROUNDS

    def _by_driver(self, to: int, source: int) -> float:
        def copy(size: int) -> None:
            self._driver.copy(self._ordinal, to, source, size, self._stream.handle)

        return _best_rate(copy, self._stream, _FIRST_BYTES, _MOST_BYTES)

    def _by_one_block(self, to: int) -> float:
        def copy(size: int) -> None:
            self._copy.launch(1, self._threads, words(to, self._source.address, size // 16), self._stream.handle)

        return _best_rate(copy, self._stream, _FIRST_BYTES, _MOST_BYTES)

    def _compute(self, rounds: int) -> None:
        self._rounds = rounds
        self._mix.launch(self._blocks, self._threads, words(self._target.address, 0, rounds), self._stream.handle)

    def under_load(self, read: Callable[[], object]) -> None:
        """Calls `read` while the GPU computes, and compares the results of its multiprocessors."""
        for _ in range(_READINGS):
            self._compute(self._rounds)
            read()
            self._stream.synchronize()
        found = self._target.view(np.uint32)[: self._blocks * self._threads].numpy(self._stream)
        if wrong := np.count_nonzero(found.reshape(self._blocks, -1) != found[: self._threads]):
            raise RuntimeError(f"{wrong} results of equal computations differ")

    def alone(self) -> dict[str, float]:
        pinned = self._driver.allocate_pinned(_MOST_BYTES)
        rates = {
            "memory": self._by_driver(self._target.address, self._source.address),
            "to_host": self._by_driver(pinned, self._source.address),
            "from_host": self._by_driver(self._target.address, pinned),
            "block_local": self._by_one_block(self._target.address),
            "arithmetic": _best_rate(self._compute, self._stream, _FIRST_ROUNDS, _MOST_ROUNDS),
        }
        self._driver.release_pinned(pinned)
        return rates | {"arithmetic": rates["arithmetic"] * self._blocks * self._threads}

    def with_peers(self, others: Sequence[int]) -> dict[str, float]:
        """On PCIe, peers differ by their distance, so the fastest and the slowest are kept."""
        peers = [other for other in others if self._driver.can_access_peer(self._ordinal, other)]
        if not peers:
            return {}
        copies = []
        for peer in peers:
            self._driver.enable_peer(self._ordinal, peer)
            there = device.empty(_MOST_BYTES, np.uint8, peer)
            copies.append(self._by_driver(there.address, self._source.address))

        def fences(count: int) -> None:
            self._fence.launch(1, 1, words(there.address, 0, count), self._stream.handle)

        return {
            "peer": max(copies),
            "far_peer": min(copies),
            "block_peer": self._by_one_block(there.address),
            "fences": _best_rate(fences, self._stream, _FIRST_ROUNDS, _MOST_ROUNDS),
        }


def measure(ordinals: Sequence[int], peers: Sequence[int]) -> Iterator[Row]:
    """Yields a row for each of these GPUs in turn, with its links to `peers`. Rates are per second."""
    nvml, job = Gpus(LIBRARY), Job(frozenset([os.getpid()]))
    for ordinal in ordinals:
        gpu, pci = _Gpu(ordinal), device.describe(ordinal).pci.lower()
        rates = gpu.alone()
        nvml.search([os.getpid()])
        gpu.under_load(lambda: nvml.read(time.monotonic(), job))
        symptoms, facts = nvml.read(time.monotonic(), job)
        values = {
            "rates": rates | gpu.with_peers([peer for peer in peers if peer != ordinal]),
            "symptoms": next((found for part, found in symptoms.items() if part.gpu == pci), {}),
            "devices": [each for each in facts.devices if each.part.gpu == pci],
        }
        yield Row("GPUs", str(ordinal), values=msgspec.to_builtins(values))
