#include "drivers/nccl/stamp_guard.h"

#include <atomic>

namespace theseus::nccl {
namespace {

std::atomic<void (*)()> stamp_ender{nullptr};

}  // namespace

void guard_stamps(void (*end)()) { stamp_ender = end; }

bool guards_stamps() { return stamp_ender != nullptr; }

// The guard goes last, so that another thread's call cannot pass while the stamps are still on.
void end_stamps() {
  if (const auto end = stamp_ender.load()) end();
  stamp_ender = nullptr;
}

}  // namespace theseus::nccl
