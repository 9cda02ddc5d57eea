// Makes the calls of one communicator run one at a time and in order: on the caller's thread while nothing is queued,
// and on the progress thread otherwise.
#pragma once

#include <functional>
#include <future>
#include <memory>
#include <set>
#include <vector>

#include "base/os/owned_mutex.h"
#include "ranks/rank_control.h"
#include "runtime/progress_thread.h"

namespace theseus {

class CallQueue {
 public:
  CallQueue(CommState& state, RankControl& control) : state_(state), control_(control) {}

  // "The communicator's lock", held by the thread that runs a call.
  OwnedMutex& running() { return running_; }
  // Whether a caller may run its call itself without overtaking one.
  bool idle() const { return thread_.idle(); }

  // `run` takes the lock itself.
  std::shared_ptr<Work> submit(std::function<Status()> run, uint64_t kind = kNoKindOfCall) {
    return thread_.submit(std::move(run), kind);
  }
  // Queues work that has no handle: a failure becomes the communicator's, and the caller polls for the outcome.
  void submit_detached(std::function<Status()> run);
  // The same for several queues: `work` runs once, when each has done what was queued before. It gets those whose
  // communicators have not failed meanwhile.
  using JointWork = std::function<Status(const std::set<CallQueue*>&)>;
  static void submit_jointly(const std::vector<CallQueue*>& queues, const JointWork& work);

  // An interrupt of either wait fails the communicator.
  Status await(Work& work);
  Status drain();

  // Lets the running call end, and drops the queued ones.
  void stop() { thread_.stop(); }
  // Closes the links once no call runs. Call it after a failure, which ends a call that waits.
  void close_links();

 private:
  CommState& state_;
  RankControl& control_;
  OwnedMutex running_;
  ProgressThread thread_;
};

// A place in the order of a queue's calls, for work that runs on another thread. Later calls wait until it ends.
class QueueTurn {
 public:
  explicit QueueTurn(CallQueue& queue);

  // An error if the queue was stopped first, in which case its communicator may be gone.
  Status await(const Deadline& deadline);
  void end() { ended_ = {}; }

 private:
  const std::shared_ptr<std::atomic<bool>> reached_ = std::make_shared<std::atomic<bool>>(false);
  std::future<void> reached_or_dropped_;
  std::promise<void> ended_;  // never set: its destruction is the signal
};

}  // namespace theseus
