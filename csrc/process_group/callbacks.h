// The part of ending a call that may enter Python, and so must stay off the threads that move data: running its
// callback, and releasing its tensors.
#pragma once

#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <vector>

#include "base/clock.h"

namespace theseus::pg {

// Callbacks run one at a time and in order, so the collectives that they start have the same order on all ranks. But a
// callback may wait for a future that only a later callback completes (DDP's PowerSGD hook does), and torch's futures
// do not reveal their waiters. So a callback also starts early, on another thread, if a running one has requested it,
// or if all running ones have been blocked on a lock or condition for kBlockedSeconds. One that computes, sleeps, does
// I/O or waits in a call of the group is not overtaken.
class Callbacks : public std::enable_shared_from_this<Callbacks> {
 public:
  static constexpr double kBlockedSeconds = 0.1;

  // Whether the calling thread is running a callback, of any group.
  static bool inside();
  // For a callback that asks for another one, to be held until that has run: meanwhile the first is not overtaken, as
  // it most likely waits for the second. Null outside callbacks.
  static std::shared_ptr<void> nesting();

  // `nested`: a callback has asked for this one.
  void run_later(std::function<void()> callback, bool nested);
  // Waits until all have run, at most `seconds` (negative: no limit), or until the thread is interrupted. Inside a
  // callback it returns at once.
  void drain(double seconds);
  // Threads end when nothing is left to run.
  void close();

  // Keeps `owner` until the next release_owners(), which callers of the group make on their own threads.
  void retire(std::shared_ptr<void> owner);
  void release_owners();

 private:
  struct Item {
    std::function<void()> callback;
    bool nested;
  };
  // A thread that is inside a callback.
  class Runner;
  void add_thread_if_needed();
  std::deque<Item>::iterator next_runnable();
  void serve();

  // So that calls which have nothing to drain or release take no lock.
  std::atomic<int> unfinished_{0};
  std::atomic<bool> any_retired_{false};

  std::mutex mutex_;  // guards what follows
  std::condition_variable changed_;
  std::deque<Item> queue_;
  size_t threads_ = 0;
  std::vector<Runner*> running_;
  Deadline next_sample_ = Deadline::after(0);
  bool closed_ = false;
  std::vector<std::shared_ptr<void>> retired_;
};

}  // namespace theseus::pg
