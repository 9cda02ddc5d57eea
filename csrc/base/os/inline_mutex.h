// A mutex for the path of each message: without contention it costs one atomic operation each way, where std::mutex
// adds some sixty instructions in the C library.
#pragma once

#include <atomic>
#include <cstdint>

#include "base/os/futex.h"

namespace theseus {

class InlineMutex {
 public:
  void lock() {
    uint32_t expected = kFree;
    if (!state_.compare_exchange_strong(expected, kLocked, std::memory_order_acquire)) [[unlikely]]
      wait();
  }
  void unlock() {
    if (state_.exchange(kFree, std::memory_order_release) == kContended) [[unlikely]]
      wake();
  }

 private:
  static constexpr uint32_t kFree = 0, kLocked = 1, kContended = 2;

  // A thread that wakes cannot know whether others still sleep, so it leaves the mutex contended.
  [[gnu::noinline]] void wait() {
    while (state_.exchange(kContended, std::memory_order_acquire) != kFree) futex_wait(state_, kContended, -1);
  }
  [[gnu::noinline]] void wake() { futex_wake(state_, 1); }

  std::atomic<uint32_t> state_{kFree};
};

}  // namespace theseus
