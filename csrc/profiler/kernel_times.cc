#include "profiler/kernel_times.h"

#include <algorithm>
#include <utility>

namespace theseus::profiler {
namespace {

constexpr uint64_t kStampRing = 64;  // NCCL's MAX_PROFILER_EVENTS_PER_CHANNEL
constexpr size_t kMostLaunched = 1 << 14;
constexpr uint64_t kClockDriftPart = 10'000;  // two clocks agree to 100 ppm

}  // namespace

void GpuClock::see(uint64_t stamp, uint64_t now) {
  const std::lock_guard lock(mutex_);
  const auto delay = static_cast<int64_t>(now - stamp);
  const auto drift = static_cast<int64_t>((std::max(now, seen_at_) - seen_at_) / kClockDriftPart);
  offset_ = seen_at_ == 0 ? delay : std::min(delay, offset_ + drift);
  seen_at_ = now;
}

void KernelTimes::begin_launch() {
  const std::lock_guard lock(mutex_);
  ++kernels_;
}

uint32_t KernelTimes::launch(Collective collective, uint64_t bytes, int channels) {
  const std::lock_guard lock(mutex_);
  calls_.push_back({own_, kernels_, channels});
  TimedCall& call = calls_.back().call;
  call.begin_ns = UINT64_MAX;
  call.collective = collective;
  call.bytes = bytes;
  call.number = collective == Collective::SendRecv ? 0 : ++collectives_;
  return (first_ + calls_.size() - 1) % kTickets;
}

void KernelTimes::miss() {
  const std::lock_guard lock(mutex_);
  has_missed_ = true;
}

KernelTimes::Launched* KernelTimes::find(uint32_t ticket) {
  const uint32_t index = (ticket - first_) % kTickets;
  return index < calls_.size() ? &calls_[index] : nullptr;
}

void KernelTimes::start_channel(uint32_t ticket, uint64_t stamp) {
  const std::lock_guard lock(mutex_);
  if (Launched* const launched = find(ticket)) launched->call.begin_ns = std::min(launched->call.begin_ns, stamp);
}

void KernelTimes::stop_channel(uint32_t ticket, uint64_t stamp, uint64_t now) {
  clock_.see(stamp, now);
  const std::lock_guard lock(mutex_);
  Launched* const launched = find(ticket);
  if (launched == nullptr) return;
  launched->call.end_ns = std::max(launched->call.end_ns, stamp);
  --launched->channels;
  ended_kernel_ = std::max(ended_kernel_, launched->kernel);
}

void KernelTimes::collect(uint64_t now, std::vector<TimedCall>& ended) {
  const std::lock_guard lock(mutex_);
  const int64_t offset = clock_.offset();
  uint64_t last_kernel = 0;  // of a transfer
  for (; !calls_.empty(); calls_.pop_front(), ++first_) {
    const Launched& launched = calls_.front();
    if (launched.channels > 0) {
      // A stamp that has not come after a turn of NCCL's ring never will.
      if (ended_kernel_ < launched.kernel + kStampRing && calls_.size() < kMostLaunched) break;
      has_missed_ = true;
      continue;
    }
    TimedCall call = launched.call;
    if (call.end_ns < call.begin_ns) continue;
    call.begin_ns += offset;
    call.end_ns += offset;
    if (call.number == 0 && launched.kernel == last_kernel) {
      ended.back().begin_ns = std::min(ended.back().begin_ns, call.begin_ns);
      ended.back().end_ns = std::max(ended.back().end_ns, call.end_ns);
    } else {
      ended.push_back(call);
    }
    last_kernel = call.number == 0 ? launched.kernel : 0;
  }
  if (std::exchange(has_missed_, false)) ended.push_back({.end_ns = now, .is_missing = true});
}

}  // namespace theseus::profiler
