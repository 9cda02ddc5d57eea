"""Measures each GPU of a host: its memory, its arithmetic and its links, and what NVML says under that load."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import msgspec
import numpy as np

from theseus_py import device
from theseus_py.agent.hardware.readers.nvml import LIBRARY
from theseus_py.agent.hardware.sources import Gpus, Job
from theseus_py.check.gpu.kernels import Kernel, compiled, words
from theseus_py.check.row import Row, shorten
from theseus_py.errors import TheseusError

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
# A sample is long enough when a launch is a small part of it.
_OVER_LAUNCH, _SHORTEST_SECONDS, _LONGEST_SECONDS = 20, 0.004, 0.05
_SAMPLES = 5
THREADS = 512
_LATER_SECONDS = 30.0  # after which the agents' reader looks at the memory's errors again
_READINGS = 12  # a finding of the agents' judge takes up to ten


class _Gpu:
    """Without NVRTC, which a job on NCCL does not need, only the driver's copies are measured."""

    def __init__(self, ordinal: int) -> None:
        self._ordinal, self._driver, self._stream = ordinal, device.driver(), device.Stream(ordinal)
        info = self._driver.device_info(ordinal)
        self._threads, self._blocks = min(THREADS, info["max_threads"]), 2 * info["multiprocessors"]
        self._source, self._target = (device.empty(_MOST_BYTES, np.uint8, ordinal) for _ in range(2))
        self._source.fill_bytes(1, self._stream)
        self._rounds, self.note = _FIRST_ROUNDS, ""
        try:
            image = compiled(self._driver, ordinal, KERNELS)
        except TheseusError as error:
            self._kernels, self.note = {}, f"only copies are measured: {shorten(error.message)}"
        else:
            self._kernels = dict(zip(NAMES, Kernel.load_all(self._driver, ordinal, NAMES, image), strict=True))

    def _best_rate(self, work: Callable[[int], None], amount: int, most: int) -> float:
        """Returns the amount that `work` does in a second. Beyond `most`, it is queued several times."""
        enough = 0.0
        while True:
            times = []
            for _ in range(_SAMPLES):
                start = time.perf_counter()
                for _ in range(max(1, amount // most)):
                    work(min(amount, most))
                self._driver.synchronize_stream(self._ordinal, self._stream.handle)  # Stream.synchronize would sleep
                times.append(time.perf_counter() - start)
            enough = enough or min(max(_OVER_LAUNCH * min(times), _SHORTEST_SECONDS), _LONGEST_SECONDS)
            if min(times) >= enough:
                return amount / min(times)
            amount *= _GROWTH

    def _launch(self, name: str, blocks: int, threads: int, to: int, count: int) -> None:
        self._kernels[name].launch(blocks, threads, words(to, self._source.address, count), self._stream.handle)

    def _by_driver(self, to: int, source: int) -> float:
        def copy(size: int) -> None:
            self._driver.copy(self._ordinal, to, source, size, self._stream.handle)

        return self._best_rate(copy, _FIRST_BYTES, _MOST_BYTES)

    def _by_one_block(self, to: int) -> float:
        return self._best_rate(
            lambda size: self._launch("copy", 1, self._threads, to, size // 16), _FIRST_BYTES, _MOST_BYTES
        )

    def _compute(self, rounds: int) -> None:
        self._rounds = rounds
        self._launch("mix", self._blocks, self._threads, self._target.address, rounds)

    def under_load(self, read: Callable[[], object]) -> None:
        """Calls `read` while the GPU computes, and compares the results of its multiprocessors."""
        if not self._kernels:
            return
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
        }
        self._driver.release_pinned(pinned)
        if self._kernels:
            rates["block_local"] = self._by_one_block(self._target.address)
            rates["arithmetic"] = (
                self._blocks * self._threads * self._best_rate(self._compute, _FIRST_ROUNDS, _MOST_ROUNDS)
            )
        return rates

    def with_peers(self, others: Sequence[int]) -> dict[str, float]:
        """On PCIe, peers differ by their distance, so the fastest and the slowest are kept. One out of reach has 0."""
        copies, there = [], None
        for peer in others:
            if self._driver.can_access_peer(self._ordinal, peer):
                self._driver.enable_peer(self._ordinal, peer)
                there = device.empty(_MOST_BYTES, np.uint8, peer)
                copies.append(self._by_driver(there.address, self._source.address))
            else:
                copies.append(0.0)
        rates = {"peer": max(copies), "far_peer": min(copies)}
        if there is not None and self._kernels:
            rates["block_peer"] = self._by_one_block(there.address)
            rates["fences"] = self._best_rate(
                partial(self._launch, "fence", 1, 1, there.address), _FIRST_ROUNDS, _MOST_ROUNDS
            )
        return rates


def alone(ordinals: Sequence[int]) -> Iterator[Row]:
    """Yields a row for each of these GPUs in turn. Rates are per second."""
    for ordinal in ordinals:
        gpu, nvml = _Gpu(ordinal), Gpus(LIBRARY)
        nvml.watch(device.describe(ordinal).pci.lower())
        nvml.read(0.0, Job())
        rates = gpu.alone()
        gpu.under_load(partial(nvml.read, 0.0, Job()))
        symptoms, facts = nvml.read(_LATER_SECONDS, Job())
        nvml.close()
        values = {"rates": rates, "symptoms": next(iter(symptoms.values()), {}), "devices": facts.devices}
        yield Row("GPUs", str(ordinal), note=gpu.note, values=msgspec.to_builtins(values))


def links(ordinals: Sequence[int], peers: Sequence[int]) -> Iterator[Row]:
    """The same for their links to `peers`."""
    for ordinal in ordinals:
        rates = _Gpu(ordinal).with_peers([peer for peer in peers if peer != ordinal])
        yield Row("GPUs", str(ordinal), values={"rates": rates})
