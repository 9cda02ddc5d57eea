#include "base/os/inline_mutex.h"

#include <gtest/gtest.h>

#include <mutex>
#include <thread>
#include <vector>

namespace theseus {
namespace {

// The holder yields, so the others go to sleep also on one core.
TEST(InlineMutex, ExcludesAndWakesAllWaiters) {
  constexpr int kThreads = 4, kTurns = 5000, kTurnsPerYield = 100;
  InlineMutex mutex;
  int counter = 0;
  const auto count = [&] {
    for (int turn = 0; turn < kTurns; ++turn) {
      const std::lock_guard lock(mutex);
      const int before = counter;
      if (turn % kTurnsPerYield == 0) std::this_thread::yield();
      counter = before + 1;
    }
  };
  std::vector<std::thread> threads(kThreads);
  for (std::thread& thread : threads) thread = std::thread(count);
  for (std::thread& thread : threads) thread.join();
  EXPECT_EQ(counter, kThreads * kTurns);
}

}  // namespace
}  // namespace theseus
