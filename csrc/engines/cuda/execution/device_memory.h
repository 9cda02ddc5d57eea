// The GPU memory of one communicator, other than its connections.
//
// Freeing waits for the device, and so for kernels that may wait for peers, the real NCCL's included. So memory that is
// no longer used is kept for the next request of its size, and freed when the communicator is suspended or ends.
#pragma once

#include <cstddef>
#include <map>
#include <mutex>
#include <utility>

#include "base/result.h"
#include "drivers/cuda/deferred_free.h"

namespace theseus {

class DevicePool;

// Owns memory of a pool, which outlives it. No kernel may use the memory any more when it goes back there.
class DeviceMemory {
 public:
  DeviceMemory() = default;
  DeviceMemory(DeviceMemory&& other) noexcept { *this = std::move(other); }
  DeviceMemory& operator=(DeviceMemory&& other) noexcept;
  ~DeviceMemory() { reset(); }

  void* get() const { return memory_; }
  size_t bytes() const { return bytes_; }
  void reset();

 private:
  friend class DevicePool;
  DevicePool* pool_ = nullptr;
  void* memory_ = nullptr;
  size_t bytes_ = 0;
  bool lasting_ = false;
};

// Thread-safe.
class DevicePool {
 public:
  enum class Lifetime { Cached, Communicator };  // a suspension gives up what is cached

  explicit DevicePool(cuda::DeferredFreeList& deferred) : deferred_(deferred) {}
  ~DevicePool() { free_spare(); }
  DevicePool(const DevicePool&) = delete;
  DevicePool& operator=(const DevicePool&) = delete;

  // Not cleared; no bytes are no memory.
  Result<DeviceMemory> allocate(size_t bytes, Lifetime lifetime);
  void free_spare();

  // As the driver counts them.
  struct Bytes {
    size_t lasting = 0;
    size_t cached = 0;
    size_t spare = 0;
  };
  Bytes bytes() const;

 private:
  friend class DeviceMemory;
  void* take_spare(size_t size);
  void put_back(const DeviceMemory& memory);

  cuda::DeferredFreeList& deferred_;
  mutable std::mutex mutex_;
  std::multimap<size_t, void*> spare_;  // by size
  Bytes bytes_;
};

}  // namespace theseus
