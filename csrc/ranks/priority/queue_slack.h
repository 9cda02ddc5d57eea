// The slack (priority/slack.h) of the calls of one progress thread, with a clock and a lock.
#pragma once

#include <atomic>
#include <mutex>

#include "priority/slack.h"

namespace theseus {

class QueueSlack {
 public:
  // Calls count only while the job has a level.
  Slack::Call made(uint64_t kind);
  void needed();
  void collected(const Slack::Call& call);
  void ended(const Slack::Call& call);

  // The calling thread runs this queue's calls from now on, and keeps this object alive.
  void adopt_thread() const;

 private:
  std::mutex mutex_;
  Slack slack_;
  std::atomic<uint64_t> yield_until_{0};
};

// Whether the call that this thread runs is inside its slack now.
bool thread_yields();

}  // namespace theseus
