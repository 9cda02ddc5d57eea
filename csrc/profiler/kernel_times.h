// When the calls of one rank ran on its GPU, from the time stamps that NCCL's kernels take on each channel.
//
// NCCL counts a channel's calls on the CPU and on the GPU, and passes the stamps through a ring by that count. Some
// releases raise no events for a Broadcast and count it only on the GPU. Each later event then has the stamps of an
// earlier call. This class follows both counts for channel 0, which every call outside a group uses, and gives the
// other channels' stamps to the call that they overlap.
#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <map>
#include <mutex>
#include <unordered_map>
#include <utility>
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

  // The program begins a group, or a call outside of one.
  void begin_group();
  void enter_broadcast(bool captured);
  // NCCL launches a kernel, with the calls that follow. Each gets a ticket.
  void begin_launch();
  uint32_t launch(Collective collective, uint64_t bytes, int channels, uint64_t now);
  // It launches a call without stamps.
  void miss();

  // Returns the number for stop_channel(), which is not 0.
  uint32_t start_channel(uint32_t ticket, int channel, uint64_t stamp);
  void stop_channel(uint32_t number, uint64_t stamp, uint64_t now);

  // Appends the calls that have ended, in their order.
  void collect(uint64_t now, std::vector<TimedCall>& ended);

 private:
  struct Launched {
    TimedCall call;  // with the GPU's stamps
    uint64_t at_ns = 0;
    uint64_t kernel = 0;
    int channels = 0;  // that have not ended
    bool is_shifted = false;
  };
  struct Running {
    uint64_t count;  // on the CPU
    int channel;
    uint64_t stamp;
  };

  Launched* at(uint64_t count) { return count - first_ < calls_.size() ? &calls_[count - first_] : nullptr; }
  void count_broadcasts(uint64_t now);
  Launched* owner_of(const Running& running);
  static void add_stamps(Launched& launched, uint64_t begin, uint64_t end);
  void add_other_channels(Launched& launched);

  const TimedCall own_;
  GpuClock& clock_;
  std::mutex mutex_;
  std::deque<Launched> calls_;
  uint64_t first_ = 0;  // the GPU's count at the first of them
  uint64_t counted_ = 0;
  uint64_t shift_ = 0;                  // by which the GPU's count is ahead
  uint64_t shifted_from_ = UINT64_MAX;  // the count at the first such Broadcast
  uint64_t kernels_ = 1;
  uint32_t collectives_ = 0;
  uint32_t started_ = 0;
  std::unordered_map<uint32_t, Running> running_;
  std::map<std::pair<uint64_t, int>, uint64_t> unowned_;  // the end, by the beginning and the channel
  std::map<int, uint64_t> last_transfer_;                 // its kernel, by the channel
  int broadcasts_ = 0;                                    // entered, and not launched
  int broadcasts_in_group_ = 0;
  bool times_broadcasts_ = false;
  bool is_irregular_ = false;  // a shift cannot be followed
  bool has_missed_ = false;    // these two since collect()
  bool has_delayed_ = false;
};

}  // namespace theseus::profiler
