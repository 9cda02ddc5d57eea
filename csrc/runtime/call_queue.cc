#include "runtime/call_queue.h"

#include <chrono>
#include <condition_variable>
#include <optional>
#include <utility>

#include "base/os/interrupt.h"
#include "base/os/per_process.h"

namespace theseus {
namespace {

class JointRun {
 public:
  JointRun(size_t expected, CallQueue::JointWork work) : expected_(expected), work_(std::move(work)) {}

  // On the communicator's progress thread, which stays here while the work uses the communicator.
  Status arrive(CallQueue* queue, const CommState& state) {
    // Nothing signals a failure, and an abort waits for this thread.
    constexpr std::chrono::milliseconds kFailurePoll{5};
    std::unique_lock lock(mutex_);
    THESEUS_TRY(state.usable());
    arrived_.insert(queue);
    while (!started_ && arrived_.size() < expected_) {
      if (Status usable = state.usable(); !usable.ok()) {
        arrived_.erase(queue);
        return usable;
      }
      changed_.wait_for(lock, kFailurePoll);
    }
    if (!std::exchange(started_, true)) {
      lock.unlock();
      Status status = work_(arrived_);
      lock.lock();
      outcome_ = std::move(status);
      changed_.notify_all();
    }
    changed_.wait(lock, [this] { return outcome_.has_value(); });
    return outcome_.value_or(Status());
  }

  // One communicator's turn is over. Before the start, that means that it has failed or was aborted.
  void leave() {
    const std::lock_guard lock(mutex_);
    --expected_;
    changed_.notify_all();
  }

 private:
  std::mutex mutex_;
  std::condition_variable changed_;
  size_t expected_;
  const CallQueue::JointWork work_;
  std::set<CallQueue*> arrived_;
  bool started_ = false;
  std::optional<Status> outcome_;
};

}  // namespace

void CallQueue::submit_detached(std::function<Status()> run) {
  state_.expect_poll();
  submit([this, run = std::move(run)] {
    Status status = run();
    if (!status.ok()) state_.set_failure(status);
    return status;
  });
}

void CallQueue::submit_jointly(const std::vector<CallQueue*>& queues, const JointWork& work) {
  const auto run = std::make_shared<JointRun>(queues.size(), work);
  // Two threads' work must have the same order in all queues, or each would wait for the other.
  const std::lock_guard lock(per_process([] { return new std::mutex; }));
  for (CallQueue* queue : queues) {
    // Also ends with work that an abort drops from the queue.
    const std::shared_ptr<JointRun> turn(run.get(), [run](JointRun* /*same*/) { run->leave(); });
    queue->submit_detached([turn, queue] { return turn->arrive(queue, queue->state_); });
  }
}

Status CallQueue::await(Work& work) {
  (void)work.wait(-1);
  if (work.done()) return work.status();
  Status status = control_.interrupt();
  (void)work.wait(-1);  // the call uses the caller's buffers until it has failed
  close_links();
  return status;
}

Status CallQueue::drain() {
  if (thread_.drain()) return {};
  Status status = control_.interrupt();
  thread_.drain();
  close_links();
  return status;
}

QueueTurn::QueueTurn(CallQueue& queue) {
  const auto signal = std::make_shared<std::promise<void>>();
  reached_or_dropped_ = signal->get_future();
  queue.submit([signal, reached = reached_, ended = ended_.get_future().share()] {
    reached->store(true);
    signal->set_value();
    ended.wait();
    return Status();
  });
}

Status QueueTurn::await(const Deadline& deadline) {
  while (reached_or_dropped_.wait_for(std::chrono::milliseconds(kInterruptPollMs)) != std::future_status::ready) {
    if (poll_interrupt()) return interrupted_status();
    if (deadline.expired()) return deadline.status("the earlier calls of the communicator");
  }
  return reached_->load() ? Status() : Status::usage("this communicator was aborted");
}

void CallQueue::close_links() {
  const std::lock_guard lock(running_);
  if (state_.phase() != Phase::Joining) control_.close_links();
}

}  // namespace theseus
