// One rank of a communicator of the real NCCL: the calls that it has entered, and what its proxy thread is doing.
//
// NCCL's threads write the links, at a few instructions an event. The watch thread turns them into the wait of the
// rank's call page. A rank that has no peer on another host has no proxy operations, and so shows only its calls.
#pragma once

#include <pthread.h>

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.h"
#include "observe/call_page.h"
#include "profiler/kernel_times.h"

namespace theseus::profiler {

// What NCCL tells of a communicator.
struct Identity {
  uint64_t hash = 0;  // equal on all of its ranks
  std::string name;
  int hosts = 1;
  int ranks = 1;
  int rank = 0;
  int version = 0;  // NCCL's
};

// The time in which a link has steps on the network, and their bytes. Under PXN, several proxy threads of a process
// with several GPUs may serve one link; only the steps of the first count.
class StepClock {
 public:
  void post(uint64_t bytes, uint64_t (*now)() = now_ns) {
    if (!is_writer()) return;
    if (steps_++ == 0) time_.store(time_.load(kRelaxed) - 2 * now() + 1, kRelaxed);
    posted_ += bytes;
  }
  // NCCL does not repeat a step's size, so each counts as the mean of those on the network.
  void complete(uint64_t (*now)() = now_ns) {
    if (!is_writer() || steps_ == 0) return;
    const uint64_t bytes = posted_ / steps_;
    posted_ -= bytes;
    bytes_.store(bytes_.load(kRelaxed) + bytes, kRelaxed);
    if (--steps_ == 0) time_.store(time_.load(kRelaxed) + 2 * now() - 1, kRelaxed);
  }

  uint64_t bytes() const { return bytes_.load(kRelaxed); }
  // Signed, since `now` may be a little older than the first step.
  int64_t busy_ns(uint64_t now) const {
    const uint64_t time = time_.load(kRelaxed);
    return static_cast<int64_t>(time % 2 == 0 ? time : time + 2 * now - 1) / 2;
  }

 private:
  static constexpr auto kRelaxed = std::memory_order_relaxed;
  bool is_writer() {
    const pthread_t self = pthread_self();
    pthread_t writer = writer_.load(kRelaxed);
    return writer == self || (writer == pthread_t{} && writer_.compare_exchange_strong(writer, self, kRelaxed));
  }

  std::atomic<pthread_t> writer_{};
  // Twice the ends less the beginnings of its busy periods, plus 1 during one: a single word, which cannot be torn.
  std::atomic<uint64_t> time_{0};
  std::atomic<uint64_t> bytes_{0};
  uint64_t steps_ = 0;
  uint64_t posted_ = 0;
};

// The proxy operations of all channels to one peer, or from it.
struct Link {
  int peer = 0;
  bool sends = false;
  std::atomic<uint32_t> begun{0};
  std::atomic<uint32_t> ended{0};
  std::atomic<uint32_t> relayed{0};  // that have ended, of ranks in other processes (PXN)
  std::atomic<uint32_t> request{0};  // of the last that has begun; 0: a transfer, or a call of a graph
  StepClock steps;
};

class Watched {
 public:
  // Marks the communicator's id on the call page (theseus_py/agent/ipc/calls.py).
  static constexpr std::string_view kIdPrefix = "nccl:";

  Watched(Identity identity, GpuClock& clock);
  const Identity& identity() const { return identity_; }

  // The names are NCCL's. Returns the request, which counts the communicator's collectives from 1.
  uint32_t enter_collective(const char* function, const char* type, uint64_t count);
  void enter_transfer(const char* function, const char* type, uint64_t count, int peer);
  // Returns the call's ticket with kernels().
  uint32_t launch(const char* function, const char* type, uint64_t count, int channels);
  KernelTimes& kernels() { return kernels_; }

  static uint32_t index_of(int peer, bool sends) { return 2 * static_cast<uint32_t>(peer) + (sends ? 1 : 0); }
  // Makes the link at its first use. Null for a peer that is none of the ranks.
  Link* open_link(uint32_t index) {
    Link* const known = link(index);
    return known != nullptr || index >= by_index_.size() ? known : add_link(index);
  }
  // Null unless it was opened. A late event may be of an earlier communicator in the same slot.
  Link* link(uint32_t index) const {
    return index < by_index_.size() ? by_index_[index].load(std::memory_order_acquire) : nullptr;
  }

  // --- For the watch thread.
  // In the order of their first use.
  const std::vector<const Link*>& links();
  // `moved`: changes whenever the process moves data. Returns whether the proxy has been at work since the last call.
  bool show_wait(uint64_t now, uint64_t moved);
  void leave_call_page();

 private:
  Link* add_link(uint32_t index);

  const Identity identity_;
  std::vector<std::atomic<Link*>> by_index_;
  KernelTimes kernels_;
  std::mutex mutex_;  // guards the entering of calls, which two threads do, and `links_`
  std::unique_ptr<CallRecorder> calls_ = std::make_unique<CallRecorder>();
  uint32_t requests_ = 0;
  std::vector<std::unique_ptr<Link>> links_;

  // The watch thread's own.
  std::vector<const Link*> seen_;
  RecordedWait wait_;
  uint32_t ended_ = 0;
  uint64_t moved_ = 0;
};

}  // namespace theseus::profiler
