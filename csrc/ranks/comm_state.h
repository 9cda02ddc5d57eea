// Whether a communicator can run calls: its phase and its first failure. Local to this rank, and thread-safe.
#pragma once

#include <atomic>
#include <functional>
#include <mutex>

#include "base/clock.h"
#include "base/os/fork.h"
#include "base/result.h"
#include "observe/call_page.h"

namespace theseus {

enum class Phase : int { Joining, Ready, Finalized };

class CommState {
 public:
  // A thread that sees a phase after Joining also sees everything that the join has set up.
  Phase phase() const { return phase_.load(std::memory_order_acquire); }
  void enter(Phase phase) { phase_.store(phase, std::memory_order_release); }

  // Ok, or why no call may start.
  Status usable() const {
    if (!failed() && phase() == Phase::Ready) [[likely]]
      return stamp_.check();
    return why_unusable();
  }

  // A forked child may neither use nor end its parent's communicator: even its locks may be held for good.
  const ProcessStamp& stamp() const { return stamp_; }

  bool failed() const { return failed_.load(std::memory_order_acquire); }
  Status failure() const;
  // The first failure wins.
  void set_failure(const Status& status);
  // Calls `action` at every set_failure(), and now if there was one. At most one action is ever registered.
  void on_failure(std::function<void()> action);

  // Cancels the join, and keeps later failures from being sent to the other ranks.
  void abort() { aborted_.store(true, std::memory_order_release); }
  bool aborted() const { return aborted_.load(std::memory_order_acquire); }

  // `deadline`, ended early by a failure or by abort().
  Deadline until_failed(const Deadline& deadline) const { return deadline.with_cancel(&failed_); }
  Deadline until_aborted(const Deadline& deadline) const { return deadline.with_cancel(&aborted_); }

  // The seconds after which a call fails; <= 0: never.
  double timeout() const { return timeout_.load(std::memory_order_relaxed); }
  void set_timeout(double seconds) { timeout_.store(seconds, std::memory_order_relaxed); }

  // A call has returned before its end, so the next poll of the asynchronous error is about that call.
  void expect_poll() { poll_expected_.store(true, std::memory_order_relaxed); }
  bool take_expected_poll() { return poll_expected_.exchange(false); }

  // What `theseus diagnose` sees of this rank. The second is for the user of the side links.
  CallRecorder& calls() { return calls_; }
  CallRecorder& side_calls() { return side_calls_; }

 private:
  Status why_unusable() const;

  const ProcessStamp stamp_;
  std::atomic<Phase> phase_{Phase::Joining};
  std::atomic<bool> failed_{false};
  std::atomic<bool> aborted_{false};
  std::atomic<bool> poll_expected_{false};
  std::atomic<double> timeout_{0};
  std::atomic<bool> has_action_{false};
  std::function<void()> action_;
  std::mutex mutex_;  // lets one thread set failure_
  Status failure_;
  CallRecorder calls_;
  CallRecorder side_calls_;
};

}  // namespace theseus
