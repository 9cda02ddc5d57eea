// Finds out why a communicator's kernels fail or stall, and fails the communicator then.
//
// A call on a GPU returns at once, and its program then waits inside CUDA, where the wait loop does not run. So a
// thread polls what was launched: it reports the kernels' faults, tells the hub which request does not end, releases
// kernels that wait for departed ranks, and enforces the timeout. The process's watch thread cannot do this: a driver
// call may block, and heartbeats must not. It only ends the kernels if this thread stays blocked, as it does while the
// program loads a module or frees memory and so waits for those very kernels.
#pragma once

#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <mutex>
#include <optional>
#include <shared_mutex>
#include <thread>

#include "bootstrap/event_loop.h"
#include "engines/call_history.h"
#include "engines/comm_parts.h"
#include "engines/cuda/execution/cuda_departures.h"
#include "engines/cuda/execution/cuda_transfer.h"

namespace theseus {

class DeviceMonitor {
 public:
  // The arguments outlive the monitor, which in turn lives until the control plane is closed.
  DeviceMonitor(const CommParts& parts, CudaDevice& device, const CudaExecution& execution,
                const CudaTransfers& transfers);

  // Starts the thread, unless there is only one rank.
  void start();
  // Ends the thread, and waits for the threads in check(). Call before the destructor.
  void stop();

  // Takes every collective of this rank, so that a mismatch can be named later.
  void record(const RequestSignature& call) { history_.add(call); }
  // Fails the communicator if a kernel has reported a fault. From any thread.
  Status check();

 private:
  Status name_mismatch();
  void main();
  // On the watch thread.
  void check_blocked();
  // A failure is to end the communicator.
  Status poll(uint64_t now);
  // `stalled`: the collective that has not ended since the last poll, if any.
  Status check_departures(const std::optional<SignatureTag>& stalled);

  const CommParts parts_;
  CudaDevice& device_;
  const CudaExecution& execution_;
  const CudaTransfers& transfers_;
  CudaDepartures departures_;
  CallHistory history_;
  std::shared_mutex checking_;  // shared by the threads in check(), so that an abort frees nothing under them
  uint64_t oldest_ = 0;         // CudaExecution::Unfinished::number at the last poll
  uint64_t since_ns_ = 0;       // of the first poll that found it
  std::atomic<uint64_t> polling_since_ns_{0};  // 0: the thread is not in poll()
  EventLoop* loop_ = nullptr;                  // null: there is no timer
  EventLoop::TimerId timer_ = 0;
  std::mutex mutex_;
  std::condition_variable stop_;
  bool stopping_ = false;
  std::thread thread_;
};

}  // namespace theseus
