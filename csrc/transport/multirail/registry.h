// The memory that is registered with a backend: what its user has added, and a cache of the HostRanges that messages
// have come from or gone to.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <vector>

#include "transport/backend.h"

namespace theseus {

class MemoryRegistry {
 public:
  // `backend` outlives the object.
  explicit MemoryRegistry(NetBackend& backend) : backend_(backend), enabled_(backend.registers_memory()) {}

  // Ranges must not overlap.
  Result<const MemoryRegion*> add(const MemoryRange& range);
  void remove(const void* start) { entries_.erase(reinterpret_cast<uintptr_t>(start)); }
  // These bytes, with their region if they have one or can get one.
  Payload payload(const void* data, size_t bytes) {
    return {static_cast<uint8_t*>(const_cast<void*>(data)), enabled_ && bytes > 0 ? find(data, bytes) : nullptr};
  }
  // Ends the registrations of HostRanges that have ended. No message may have a payload in one.
  void release_ended();

 private:
  struct Entry {
    void* data = nullptr;
    size_t bytes = 0;
    uint64_t host_range = 0;               // its id; 0: from add()
    std::unique_ptr<MemoryRegion> region;  // null: the backend has refused it
  };

  const MemoryRegion* find(const void* data, size_t bytes);
  bool overlaps(uintptr_t start, size_t bytes) const;
  void retire_ended();

  NetBackend& backend_;
  const bool enabled_;
  std::map<uintptr_t, Entry> entries_;  // by start
  std::vector<std::unique_ptr<MemoryRegion>> retired_;
  uint64_t removals_seen_ = 0;
};

}  // namespace theseus
