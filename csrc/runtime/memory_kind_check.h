// Runs MemoryKinds over the control plane, warns of a mismatch, and fails the communicator if that lasts. No call waits
// for it, and while all calls have GPU memory it only counts them. Thread-safe.
#pragma once

#include <mutex>
#include <optional>

#include "bootstrap/control/control_plane.h"
#include "bootstrap/event_loop.h"
#include "ranks/calls/arguments.h"
#include "runtime/memory_kinds.h"

namespace theseus {

class MemoryKindCheck {
 public:
  MemoryKindCheck() = default;
  // Only after the control plane is closed.
  ~MemoryKindCheck();
  MemoryKindCheck(const MemoryKindCheck&) = delete;
  MemoryKindCheck& operator=(const MemoryKindCheck&) = delete;

  // Before any rank's first call. Without it, the other functions do nothing. `plane` outlives this object.
  void start(ControlPlane& plane, int rank, int ranks, double limit_seconds);

  // The call is about to run. The pointers of an empty one say nothing.
  void add(const CollectiveCall& call) {
    if (plane_ != nullptr && call.count > 0) count(call.on_gpu, nullptr);
  }
  void add(const CheckedCollective& collective) { add(collective.call); }
  void add(const CheckedAllToAllV& call) {
    if (plane_ != nullptr) count(call.on_gpu, nullptr);
  }
  void add(const PointToPointCall& call) {
    if (plane_ != nullptr && call.count > 0) count(call.on_gpu, &call);
  }
  // Returns the outcome of the calls that were added. An error ends the check: an engine may have refused a call on
  // this rank alone, and the counts would then show a mismatch that is none.
  Status ended(Status outcome);

  // Sends all reports, for a rank that leaves: its last send may have returned before the receive was posted.
  void flush();

 private:
  // `transfer`: null for a collective.
  void count(bool on_gpu, const PointToPointCall* transfer);
  void tick();
  // Both under the mutex.
  void send_reports(size_t most);
  void start_timer();

  ControlPlane* plane_ = nullptr;
  EventLoop* loop_ = nullptr;
  double limit_seconds_ = 0;  // for which a call may stay unmatched
  std::timed_mutex mutex_;    // guards the members below
  std::optional<MemoryKinds> kinds_;
  EventLoop::TimerId timer_ = 0;
  bool has_warned_ = false;
};

}  // namespace theseus
