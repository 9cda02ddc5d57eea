// What the ports, spare connections and failover of one MultiRail share.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>

#include "transport/backend.h"
#include "transport/rail/pacing.h"

namespace theseus {

// Monotonic nanoseconds. The layer reads no other clock.
using Clock = std::function<uint64_t()>;

// The caller's registered buffers.
class MemoryRegistry {
 public:
  void add(const void* data, size_t bytes, std::unique_ptr<MemoryRegion> region) {
    ranges_[reinterpret_cast<uintptr_t>(data)] = {bytes, std::move(region)};
  }
  void remove(const void* data) { ranges_.erase(reinterpret_cast<uintptr_t>(data)); }
  bool overlaps(const void* data, size_t bytes) const {
    const auto start = reinterpret_cast<uintptr_t>(data);
    auto last = ranges_.lower_bound(start + bytes);
    if (last == ranges_.begin()) return false;
    --last;
    return last->first + last->second.bytes > start;
  }
  // The region that holds the whole range, or null.
  const MemoryRegion* find(const void* data, size_t bytes) const {
    const auto start = reinterpret_cast<uintptr_t>(data);
    auto range = ranges_.upper_bound(start);
    if (range == ranges_.begin()) return nullptr;
    --range;
    return start - range->first + bytes <= range->second.bytes ? range->second.region.get() : nullptr;
  }

 private:
  struct Range {
    size_t bytes = 0;
    std::unique_ptr<MemoryRegion> region;
  };
  std::map<uintptr_t, Range> ranges_;  // by start
};

struct RailContext {
  std::unique_ptr<NetBackend> backend;
  Clock now;
  size_t slot_bytes = 0;
  int slots = 0;
  Pacing* pacing = nullptr;  // null: no virtual NICs
  MemoryRegistry memory;

  // A virtual NIC sits above the backend, so what the peer's host has acknowledged has yet to pass the peer's virtual
  // NIC. Only receipts then tell that a message has arrived.
  bool paced() const { return pacing != nullptr; }
};

// Limits a connection to the rate of its rail's virtual NIC, if there is one.
class Throttle {
 public:
  Throttle(const RailContext& context, int rail, Direction direction) : now_(context.now) {
    if (!context.paced()) return;
    bucket_ = direction == Direction::Egress ? &context.pacing->egress(rail) : &context.pacing->ingress(rail);
  }

  // The bytes that may move now.
  size_t allowance() const { return bucket_ == nullptr ? SIZE_MAX : bucket_->open(now_()) ? bucket_->quantum() : 0; }
  void charge(size_t bytes) {
    if (bucket_ != nullptr && bytes > 0) bucket_->charge(bytes, now_());
  }
  // For how long one allowance occupies the virtual NIC, which must exist.
  uint64_t quantum_ns() const { return bucket_->duration_ns(bucket_->quantum()); }
  // False if bytes may move now. Else adds the time at which they may.
  bool add_wait(WaitSet& waits) const {
    if (allowance() > 0) return false;
    waits.until(bucket_->due());
    return true;
  }

 private:
  const Clock& now_;
  TokenBucket* bucket_ = nullptr;
};

}  // namespace theseus
