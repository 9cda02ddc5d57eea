// Runs a communicator's asynchronous work, in order. The thread starts with the first piece of work.
#pragma once

#include <atomic>
#include <condition_variable>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <thread>

#include "base/work.h"
#include "ranks/priority/queue_slack.h"

namespace theseus {

class ProgressThread {
 public:
  ~ProgressThread() { stop(); }

  // `run` is called on the thread, with the coflow tag that the caller has now; its Status becomes the work's.
  // With a kind_of_call(), it may yield to other jobs until the work is waited or polled for.
  std::shared_ptr<Work> submit(std::function<Status()> run, uint64_t kind = kNoKindOfCall);
  // Nothing queued and nothing running: a caller may run its request itself without overtaking.
  bool idle() const { return pending_.load(std::memory_order_acquire) == 0; }
  // Waits until idle. False: the wait was interrupted (base/os/interrupt.h).
  bool drain();
  // Lets the running work end, drops the rest (with InvalidUsage), and ends the thread. Idempotent.
  void stop();

 private:
  class QueuedWork;
  void main();

  const std::shared_ptr<QueueSlack> slack_ =
      std::make_shared<QueueSlack>();  // shared with work, which may outlive this
  std::atomic<size_t> pending_{0};
  std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<std::shared_ptr<QueuedWork>> queue_;
  std::thread thread_;
  bool stopping_ = false;
};

// Work that has already ended.
std::shared_ptr<Work> finished_work(const Status& status);

}  // namespace theseus
