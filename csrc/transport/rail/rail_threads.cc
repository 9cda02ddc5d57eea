#include "transport/rail/rail_threads.h"

#include <sched.h>

#include <algorithm>
#include <string>
#include <system_error>
#include <thread>

#include "base/clock.h"
#include "base/notice.h"
#include "base/os/futex.h"
#include "base/os/per_process.h"
#include "base/os/thread.h"

namespace theseus {
namespace {

// Longer than the caller takes to reduce what one run() has received.
constexpr uint64_t kRailThreadPollNs = 200'000;
constexpr int kMaxSpareThreads = 7;

}  // namespace

RailThreads& RailThreads::of_this_process() {
  return per_process([] { return new RailThreads; });
}

// Half of a rank's cores stay with the program, which computes beside asynchronous calls.
int RailThreads::spare(int cores, int ranks) { return std::clamp(cores / ranks / 2 - 1, 0, kMaxSpareThreads); }

void RailThreads::run(size_t count, int threads, const Task& task) {
  std::unique_lock lock(caller_, std::defer_lock);
  if (count < 2 || !lock.try_lock()) {
    for (size_t number = 0; number < count; ++number) task(number);
    return;
  }
  const int wanted = std::min(threads, static_cast<int>(count) - 1);
  grow(wanted);
  task_ = &task;
  unfinished_.store(count, std::memory_order_relaxed);
  // Sequentially consistent with serve(): either this sees the sleeper, or the sleeper sees the tasks.
  unclaimed_.store(static_cast<uint32_t>(count));
  if (const int missing = wanted - (started_ - sleeping_.load()); missing > 0) futex_wake(unclaimed_, missing);
  while (run_one()) {
  }
  while (unfinished_.load(std::memory_order_acquire) > 0) sched_yield();
}

void RailThreads::grow(int threads) {
  try {
    for (; started_ < threads; ++started_) std::thread([this] { serve(); }).detach();
  } catch (const std::system_error& error) {
    warn_user(std::string("cannot start a thread for the rails (") + error.what() +
              "), so large messages may be slower: raise the limit of processes, or set THESEUS_RAIL_THREADS=0");
    started_ = threads;  // so that it is not tried for every message
  }
}

bool RailThreads::run_one() {
  uint32_t left = unclaimed_.load(std::memory_order_relaxed);
  while (left > 0 && !unclaimed_.compare_exchange_weak(left, left - 1, std::memory_order_acquire)) {
  }
  if (left == 0) return false;
  (*task_)(left - 1);
  unfinished_.fetch_sub(1, std::memory_order_release);
  return true;
}

void RailThreads::serve() {
  become_library_thread("theseus-rail");
  for (uint64_t worked_ns = now_ns();;) {
    if (!run_one()) {
      if (now_ns() - worked_ns < kRailThreadPollNs) {
        sched_yield();
        continue;
      }
      ++sleeping_;
      futex_wait(unclaimed_, 0, -1);
      --sleeping_;
    }
    worked_ns = now_ns();
  }
}

}  // namespace theseus
