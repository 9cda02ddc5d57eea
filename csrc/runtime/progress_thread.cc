#include "runtime/progress_thread.h"

#include <chrono>

#include "base/clock.h"
#include "base/os/fork.h"
#include "base/os/interrupt.h"
#include "base/os/thread.h"
#include "ranks/priority/coflow.h"

namespace theseus {
namespace {

// Waits until `over` holds or the deadline has passed. Returns false if the thread is interrupted.
template <class Over>
bool wait_interruptibly(std::mutex& mutex, std::condition_variable& changed, const Deadline& deadline, Over over) {
  constexpr double kLongestSliceSeconds = 3600;
  for (;;) {
    const double slice =
        std::min(deadline.remaining(), interruptible() ? kInterruptPollMs * 1e-3 : kLongestSliceSeconds);
    std::unique_lock lock(mutex);
    if (changed.wait_for(lock, std::chrono::duration<double>(slice), over)) return true;
    lock.unlock();
    if (poll_interrupt()) return false;
    if (deadline.expired()) return true;
  }
}

}  // namespace

class ProgressThread::QueuedWork final : public Work {
 public:
  QueuedWork(std::function<Status()> run, std::shared_ptr<QueueSlack> slack, uint64_t kind)
      : run_(std::move(run)),
        coflow_(priorities_in_use() ? current_coflow() : CoflowTag{}),
        slack_(std::move(slack)),
        call_(slack_->made(kind)) {}

  // Whoever asks needs the result.
  bool done() const override {
    if (stamp_.inherited()) return true;
    const bool ended = done_.load(std::memory_order_acquire);
    ended ? slack_->collected(call_) : slack_->needed();
    return ended;
  }

  Status wait(double seconds) override {
    if (done()) return status();
    if (!wait_interruptibly(mutex_, finished_, Deadline::after(seconds), [this] { return done_.load(); })) {
      return interrupted_status();
    }
    return done() ? status_ : Status::timeout("the work is not done after " + std::to_string(seconds) + " s");
  }

  Status status() const override {
    THESEUS_TRY(stamp_.check());
    if (!done()) return in_progress_status();
    return status_;
  }

  void run() {
    exchange_coflow(coflow_);
    const Status status = run_();
    slack_->ended(call_);
    finish(status);
  }

  void finish(const Status& status) {
    run_ = nullptr;
    {
      const std::lock_guard lock(mutex_);
      status_ = status;
      done_.store(true, std::memory_order_release);
    }
    finished_.notify_all();
  }

 private:
  const ProcessStamp stamp_;  // in a forked child the work never runs, so there it has failed
  std::function<Status()> run_;
  const CoflowTag coflow_;  // of the thread that submitted it
  const std::shared_ptr<QueueSlack> slack_;
  const Slack::Call call_;
  std::atomic<bool> done_{false};
  std::mutex mutex_;
  std::condition_variable finished_;
  Status status_;
};

std::shared_ptr<Work> ProgressThread::submit(std::function<Status()> run, uint64_t kind) {
  auto work = std::make_shared<QueuedWork>(std::move(run), slack_, kind);
  {
    const std::lock_guard lock(mutex_);
    if (stopping_) {
      work->finish(Status::usage("this communicator was destroyed or aborted"));
      return work;
    }
    pending_.fetch_add(1, std::memory_order_acq_rel);
    queue_.push_back(work);
    if (!thread_.joinable()) thread_ = std::thread([this] { main(); });
  }
  changed_.notify_all();
  return work;
}

bool ProgressThread::drain() {
  if (idle()) return true;
  slack_->needed();
  return wait_interruptibly(mutex_, changed_, Deadline::never(), [this] { return idle(); });
}

void ProgressThread::stop() {
  std::deque<std::shared_ptr<QueuedWork>> dropped;
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
    dropped.swap(queue_);
    pending_.fetch_sub(dropped.size(), std::memory_order_acq_rel);
  }
  changed_.notify_all();
  for (const auto& work : dropped) work->finish(Status::usage("this communicator was destroyed or aborted"));
  if (thread_.joinable()) thread_.join();
}

void ProgressThread::main() {
  become_library_thread("theseus-work");
  slack_->adopt_thread();
  for (;;) {
    std::shared_ptr<QueuedWork> work;
    {
      std::unique_lock lock(mutex_);
      changed_.wait(lock, [this] { return stopping_ || !queue_.empty(); });
      if (queue_.empty()) return;
      work = std::move(queue_.front());
      queue_.pop_front();
    }
    work->run();
    {
      const std::lock_guard lock(mutex_);
      pending_.fetch_sub(1, std::memory_order_acq_rel);
    }
    changed_.notify_all();
  }
}

namespace {

class FinishedWork final : public Work {
 public:
  explicit FinishedWork(Status status) : status_(std::move(status)) {}
  bool done() const override { return true; }
  Status wait(double) override { return status_; }
  Status status() const override { return status_; }

 private:
  Status status_;
};

}  // namespace

std::shared_ptr<Work> finished_work(const Status& status) { return std::make_shared<FinishedWork>(status); }

}  // namespace theseus
