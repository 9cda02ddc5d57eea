// What the ports, spare connections and failover of one MultiRail share.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>

#include "transport/backend.h"
#include "transport/multirail/registry.h"
#include "transport/rail/pacing.h"

namespace theseus {

// Monotonic nanoseconds. The layer reads no other clock.
using Clock = std::function<uint64_t()>;

struct RailContext {
  std::unique_ptr<NetBackend> backend;
  Clock now;
  size_t slot_bytes = 0;
  int slots = 0;
  Pacing* pacing = nullptr;  // null: no virtual NICs
  mutable MemoryRegistry memory{*backend};
  double patience = 0;  // for this and the next, see MultiRailOptions
  bool like_plain_tcp = false;
  bool reconnects = false;       // broken connections are replaced (sender.h)
  bool awaits_delivery = false;  // a call ends only when its messages are delivered, not when the backend has them
  bool offers_always = false;    // MultiRail::post_all_buffers()
  bool threaded = false;         // ports defer long messages to ParallelRails

  // A virtual NIC sits above the backend, so what the peer's host has acknowledged has yet to pass the peer's virtual
  // NIC. Only receipts then tell that a message has arrived.
  bool paced() const { return pacing != nullptr; }
  // Only large requests fill their messages. For others, moving the bytes between caches costs more than threads save.
  size_t smallest_deferred() const { return std::clamp<size_t>(slot_bytes, 32 << 10, 128 << 10); }
};

// Limits a connection to the rate of its rail's virtual NIC, if there is one.
class Throttle {
 public:
  Throttle(const RailContext& context, int rail, Direction direction) : now_(context.now) {
    if (!context.paced()) return;
    bucket_ = direction == Direction::Egress ? &context.pacing->egress(rail) : &context.pacing->ingress(rail);
  }

  // The bytes that may move now.
  size_t allowance() {
    if (bucket_ == nullptr) return SIZE_MAX;
    queued_ = !bucket_->open(now_());
    return queued_ ? 0 : bucket_->quantum();
  }
  // Whether the last allowance was 0. The connection then waits for its turn in MultiRail::progress(): if its user
  // polled it, the first connection of a plan would get the whole NIC, and failover would find the others slow.
  bool queued() const { return queued_; }
  void charge(size_t bytes) {
    if (bucket_ != nullptr && bytes > 0) bucket_->charge(bytes, now_());
  }
  // For how long one allowance occupies the virtual NIC, which must exist.
  uint64_t quantum_ns() const { return bucket_->duration_ns(bucket_->quantum()); }
  // False if bytes may move now. Else adds the time at which they may.
  bool add_wait(WaitSet& waits) const {
    if (bucket_ == nullptr || bucket_->open(now_())) return false;
    waits.until(bucket_->due());
    return true;
  }

 private:
  const Clock& now_;
  TokenBucket* bucket_ = nullptr;
  bool queued_ = false;
};

}  // namespace theseus
