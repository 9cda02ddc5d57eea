// When the calls of one rank ran on its GPU, from the time stamps that NCCL's kernels take on each channel.
#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <mutex>
#include <vector>

#include "observe/call_times.h"

namespace theseus::profiler {

// Converts a GPU's stamps to the clock of now_ns(), by the least delay with which one has arrived.
class GpuClock {
 public:
  void see(uint64_t stamp, uint64_t now);
  int64_t offset() const { return offset_; }

 private:
  std::mutex mutex_;
  std::atomic<int64_t> offset_{0};
  uint64_t seen_at_ = 0;
};

// Thread-safe.
class KernelTimes {
 public:
  static constexpr uint32_t kTickets = 1 << 17;

  // `own` has the communicator, the rank and the ranks.
  KernelTimes(const TimedCall& own, GpuClock& clock) : own_(own), clock_(clock) {}

  // NCCL launches a kernel, with the calls that follow. Each gets a ticket.
  void begin_launch();
  uint32_t launch(Collective collective, uint64_t bytes, int channels);
  // It launches a call without stamps.
  void miss();

  void start_channel(uint32_t ticket, uint64_t stamp);
  void stop_channel(uint32_t ticket, uint64_t stamp, uint64_t now);

  // Appends the calls that have ended, in their order.
  void collect(uint64_t now, std::vector<TimedCall>& ended);

 private:
  struct Launched {
    TimedCall call;  // with the GPU's stamps
    uint64_t kernel = 0;
    int channels = 0;  // that have not ended
  };
  // Null if the call was given up.
  Launched* find(uint32_t ticket);

  const TimedCall own_;
  GpuClock& clock_;
  std::mutex mutex_;
  std::deque<Launched> calls_;
  uint32_t first_ = 0;  // the count of the first of them
  uint64_t kernels_ = 1;
  uint64_t ended_kernel_ = 0;  // the newest of which a channel has ended
  uint32_t collectives_ = 0;
  bool has_missed_ = false;  // since collect()
};

}  // namespace theseus::profiler
