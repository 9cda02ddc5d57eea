// Objects of which each process has one. Use this in place of a function's static for whatever has a thread, a
// descriptor, a shared page or a lock that threads take: a forked child cannot use its parent's (base/os/fork.h).
#pragma once

#include <atomic>
#include <memory>
#include <mutex>

#include "base/os/fork.h"

namespace theseus {

// Returns the object that `make`, a lambda, has allocated at the first call from this place in this process. It is
// never destroyed, since threads outlive static destructors. Thread-safe. Not for headers: each copy of the lambda
// would have its own object.
template <class Make>
auto& per_process(Make make) {
  struct Slot {
    ProcessStamp stamp;
    std::mutex making;
    std::atomic<decltype(make())> object{nullptr};
    const Slot* parents = nullptr;  // stays reachable, for leak checkers
  };
  static constinit std::atomic<Slot*> current{nullptr};
  Slot* slot = current.load(std::memory_order_acquire);
  if (slot == nullptr || slot->stamp.inherited()) [[unlikely]] {
    auto fresh = std::make_unique<Slot>();
    fresh->parents = slot;
    if (current.compare_exchange_strong(slot, fresh.get())) slot = fresh.release();
  }
  if (slot->object.load(std::memory_order_acquire) == nullptr) [[unlikely]] {
    const std::lock_guard lock(slot->making);
    if (slot->object.load() == nullptr) slot->object.store(make());
  }
  return *slot->object.load(std::memory_order_acquire);
}

}  // namespace theseus
