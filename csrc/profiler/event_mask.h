// Decides which events NCCL raises. NCCL has one mask for the process, and reads it when a call is made or captured,
// which may be long before the call runs.
#pragma once

#include <atomic>
#include <cstdint>
#include <mutex>
#include <set>

namespace theseus::profiler {

// Thread-safe.
class EventMask {
 public:
  static EventMask& instance();

  // For each communicator. `mask` is written until it is removed as often as it was added. `version`: NCCL's.
  // `is_guarded`: stop_timing() or a pause precedes each call that this release cannot time
  // (drivers/nccl/stamp_guard.h).
  void add(int* mask, int version, int hosts, bool is_guarded = false);
  void remove(int* mask);

  // Steps cost too much to follow them all, so their events rest for some periods after one with a sample. They then
  // stay on until the next sample, however long the calls take to run. `sampled`: the steps of the last period.
  void begin_period(bool wants_steps, int sampled);
  // The program is about to capture a graph.
  void expect_capture();
  // The program captures a call, whose replays keep the mask.
  void capture();
  void note_transfer() { has_local_calls_.store(true, std::memory_order_relaxed); }
  void count_launch(uint64_t now);
  void stop_timing();
  // Begins or ends a pause, whose calls take no stamps. Only for a guarded release, which still counts them.
  void pause_timing(bool begins);
  // Once off, kernel events stay off: NCCL's counts on the CPU and on the GPU no longer agree.
  bool times_kernels() const { return times_kernels_.load(std::memory_order_relaxed); }

 private:
  void publish();

  std::mutex mutex_;
  std::multiset<int*> masks_;
  std::atomic<bool> times_kernels_{true};
  int pauses_ = 0;
  bool wants_steps_ = false;
  bool has_graphs_ = false;
  std::atomic<bool> has_local_calls_{false};  // that may involve no other host
  int capturing_ = 0;                         // periods
  int resting_ = 0;                           // periods
  std::atomic<uint64_t> launches_{0};
  uint64_t counted_at_ = 0;
};

}  // namespace theseus::profiler
