#include "drivers/nccl/stamp_guard.h"

#include <atomic>

namespace theseus::nccl {
namespace {

std::atomic<void (*)(StampOrder)> stamp_profiler{nullptr};
std::atomic<int> guarded_creations{0};

// NCCL divides a transfer among a power of two of channels, in whole pages, which can leave nothing for the last.
bool may_leave_a_channel_empty(size_t bytes) {
  constexpr size_t kMostChannels = 64, kPage = 4 << 10, kShortestPart = 16 << 10;
  for (size_t channels = 2; channels <= kMostChannels && bytes / channels >= kShortestPart; channels *= 2) {
    const size_t pages = (bytes + channels * kPage - 1) / (channels * kPage);
    if ((channels - 1) * pages * kPage >= bytes) return true;
  }
  return false;
}

}  // namespace

void guard_stamps(void (*obey)(StampOrder)) { stamp_profiler = obey; }

// Only the GPU counts work that needs no proxy: a copy to the rank itself, and an empty part.
bool may_shift_stamps(const Call& call, int rank) {
  switch (call.collective) {
    case Collective::SendRecv: return call.root == rank || may_leave_a_channel_empty(call.count * size_of(call.type));
    case Collective::AllToAll:
    case Collective::Gather:
    case Collective::Scatter: return true;
    default: return false;
  }
}

GuardedCreation::GuardedCreation() { ++guarded_creations; }

GuardedCreation::~GuardedCreation() { --guarded_creations; }

bool GuardedCreation::is_going_on() { return guarded_creations > 0; }

StampGuard::StampGuard(const Call& call, int rank, const std::function<bool()>& is_captured) {
  const auto obey = stamp_profiler.load();
  if (obey == nullptr) return;
  if (may_shift_stamps(call, rank) || is_captured()) {
    obey(StampOrder::End);
    stamp_profiler = nullptr;  // last, so that another thread's call cannot pass while the stamps are still on
  } else if (call.collective == Collective::SendRecv) {
    obey(StampOrder::Pause);
    paused_ = obey;
  }
}

StampGuard::~StampGuard() {
  if (paused_ != nullptr) paused_(StampOrder::Resume);
}

}  // namespace theseus::nccl
