#include "profiler/event_mask.h"

#include <utility>

#include "profiler/abi.h"

namespace theseus::profiler {
namespace {

// 2.31 gives each call after a Broadcast the stamps of an earlier one. This is the first release that was seen to be
// right without a guard.
constexpr int kFirstWithSoundStamps = 23207;
// At an assumed 2.5 us for a launch's events, 2,000 launches a second take 0.5 % of the time.
constexpr uint64_t kMostLaunches = 20'000;
constexpr uint64_t kLaunchesNs = 10'000'000'000;
constexpr int kStepsInSample = 16;
constexpr int kRestingPeriods = 3;

}  // namespace

EventMask& EventMask::instance() {
  static auto& mask = *new EventMask;
  return mask;
}

void EventMask::add(int* mask, int version, int hosts, bool is_guarded) {
  const std::lock_guard lock(mutex_);
  if (version < kFirstWithSoundStamps && !is_guarded) times_kernels_ = false;
  if (hosts == 1) has_local_calls_ = true;
  masks_.insert(mask);
  publish();
}

void EventMask::remove(int* mask) {
  const std::lock_guard lock(mutex_);
  masks_.extract(mask);
}

void EventMask::begin_period(bool wants_steps, int sampled) {
  const std::lock_guard lock(mutex_);
  wants_steps_ = wants_steps;
  if (capturing_ > 0) --capturing_;
  resting_ = resting_ > 0 ? resting_ - 1 : sampled >= kStepsInSample ? kRestingPeriods : 0;
  publish();
}

// A captured call with stamps needs a host function in the graph. A collective between hosts waits for one anyway,
// on the ranks that use the network.
void EventMask::expect_capture() {
  const std::lock_guard lock(mutex_);
  if (has_local_calls_ && !has_graphs_) times_kernels_ = false;
  publish();
}

// NCCL has read the mask for this call already, so its replays take stamps. All later calls must then take them too, or
// NCCL would keep looking for stamps that never come.
void EventMask::capture() {
  const std::lock_guard lock(mutex_);
  capturing_ = kRestingPeriods;
  has_graphs_ = true;
  publish();
}

void EventMask::count_launch(uint64_t now) {
  if (launches_++ % kMostLaunches != 0) return;
  const std::lock_guard lock(mutex_);
  const uint64_t before = std::exchange(counted_at_, now);
  if (before != 0 && now < before + kLaunchesNs && !has_graphs_) times_kernels_ = false;
  publish();
}

void EventMask::stop_timing() {
  const std::lock_guard lock(mutex_);
  if (!has_graphs_) times_kernels_ = false;
  publish();
}

void EventMask::pause_timing(bool begins) {
  const std::lock_guard lock(mutex_);
  pauses_ += begins ? 1 : -1;
  publish();
}

void EventMask::publish() {
  const bool has_steps = wants_steps_ && (capturing_ > 0 || resting_ == 0);
  const int events =
      kProxyOperation | (has_steps ? kProxyStep : 0) | (times_kernels_ && pauses_ == 0 ? kKernelChannel : 0);
  for (int* const mask : masks_) {
    if (const std::atomic_ref shared(*mask); shared != events) shared = events;
  }
}

}  // namespace theseus::profiler
