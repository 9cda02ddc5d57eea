#include "profiler/kernel_times.h"

#include <algorithm>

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

void KernelTimes::begin_group() {
  const std::lock_guard lock(mutex_);
  broadcasts_in_group_ = 0;
}

// NCCL may fuse the Broadcasts of a group, and tells nothing of a graph's replays.
void KernelTimes::enter_broadcast(bool captured) {
  const std::lock_guard lock(mutex_);
  if (times_broadcasts_) return;
  if (broadcasts_ < static_cast<int>(kMostLaunched)) ++broadcasts_;
  has_missed_ = true;
  if (++broadcasts_in_group_ > 1 || captured || broadcasts_ == kMostLaunched) is_irregular_ = true;
}

void KernelTimes::begin_launch() {
  const std::lock_guard lock(mutex_);
  ++kernels_;
}

void KernelTimes::count_broadcasts(uint64_t now) {
  for (; broadcasts_ > 0 && !times_broadcasts_; --broadcasts_) {
    shifted_from_ = std::min(shifted_from_, counted_);
    ++shift_;
    calls_.push_back({own_, now});
  }
}

uint32_t KernelTimes::launch(Collective collective, uint64_t bytes, int channels, uint64_t now) {
  const std::lock_guard lock(mutex_);
  if (collective == Collective::Broadcast) times_broadcasts_ = true;
  count_broadcasts(now);
  // The channels of sends and receives differ from rank to rank.
  if (collective == Collective::SendRecv && shift_ != 0) is_irregular_ = true;
  const bool is_lost = shift_ != 0 && is_irregular_;
  has_missed_ = has_missed_ || is_lost;
  has_delayed_ = has_delayed_ || shift_ != 0;
  calls_.push_back({own_, now, kernels_, is_lost ? 0 : channels, shift_ != 0});
  TimedCall& call = calls_.back().call;
  call.collective = collective;
  call.bytes = bytes;
  call.number = collective == Collective::SendRecv ? 0 : ++collectives_;
  return counted_++ % kTickets;
}

void KernelTimes::miss() {
  const std::lock_guard lock(mutex_);
  has_missed_ = true;
}

uint32_t KernelTimes::start_channel(uint32_t ticket, int channel, uint64_t stamp) {
  const std::lock_guard lock(mutex_);
  if (++started_ == 0) ++started_;
  running_[started_] = {counted_ - (counted_ - ticket) % kTickets, channel, stamp};
  return started_;
}

// A place of the ring has the stamps of the last call that has reached it.
KernelTimes::Launched* KernelTimes::owner_of(const Running& running) {
  const uint64_t began = running.stamp + clock_.offset();
  for (uint64_t turns = shift_ / kStampRing; turns > 0 && running.count + turns * kStampRing >= first_; --turns) {
    Launched* const launched = at(running.count + turns * kStampRing);
    if (launched != nullptr && launched->at_ns <= began) return launched;
  }
  return at(running.count);
}

void KernelTimes::add_stamps(Launched& launched, uint64_t begin, uint64_t end) {
  TimedCall& call = launched.call;
  call.begin_ns = call.end_ns == 0 ? begin : std::min(call.begin_ns, begin);
  call.end_ns = std::max(call.end_ns, end);
  --launched.channels;
}

void KernelTimes::stop_channel(uint32_t number, uint64_t stamp, uint64_t now) {
  const std::lock_guard lock(mutex_);
  const auto node = running_.extract(number);
  if (node.empty()) return;
  const Running& running = node.mapped();
  clock_.see(stamp, now);
  if (running.count < shifted_from_) {
    Launched* const launched = at(running.count);
    if (launched == nullptr) return;
    add_stamps(*launched, running.stamp, std::max(stamp, running.stamp));
    // A channel takes its stamp when its first transfer ends, while the others may still wait.
    if (launched->call.number == 0 &&
        std::exchange(last_transfer_[running.channel], launched->kernel) == launched->kernel)
      has_missed_ = true;
    return;
  }
  if (stamp < running.stamp || is_irregular_) return;
  if (running.channel != 0) {
    unowned_[{running.stamp, running.channel}] = stamp;
    if (unowned_.size() > kMostLaunched) unowned_.erase(unowned_.begin());
  } else if (Launched* const owner = owner_of(running);
             owner != nullptr && owner->channels > 0 && owner->call.end_ns == 0) {
    add_stamps(*owner, running.stamp, stamp);
  }
}

// A communicator's kernels run one after the other.
void KernelTimes::add_other_channels(Launched& launched) {
  while (launched.channels > 0 && !unowned_.empty() && unowned_.begin()->first.first <= launched.call.end_ns) {
    const auto node = unowned_.extract(unowned_.begin());
    if (node.mapped() >= launched.call.begin_ns) add_stamps(launched, node.key().first, node.mapped());
  }
}

void KernelTimes::collect(uint64_t now, std::vector<TimedCall>& ended) {
  const std::lock_guard lock(mutex_);
  const int64_t offset = clock_.offset();
  uint64_t last_kernel = 0;  // of a transfer
  for (; !calls_.empty(); calls_.pop_front(), ++first_) {
    Launched& launched = calls_.front();
    if (launched.is_shifted) add_other_channels(launched);
    if (launched.channels > 0) {
      // No stamp outlasts a turn of the ring.
      const auto newest =
          std::find_if(calls_.rbegin(), calls_.rend(), [](auto& each) { return each.call.end_ns != 0; });
      const bool is_overtaken =
          calls_.rend() - newest > static_cast<ptrdiff_t>(kStampRing) && (newest->kernel > launched.kernel + 1);
      if (!is_overtaken && calls_.size() < kMostLaunched) break;
      has_missed_ = true;
      continue;
    }
    TimedCall call = launched.call;
    if (call.end_ns == 0) continue;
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
  if (std::exchange(has_delayed_, false))
    ended.push_back({.communicator = own_.communicator, .end_ns = now, .is_missing = true});
}

}  // namespace theseus::profiler
