// The profiler's state in a process: its communicators, and the timer that turns their events into waits and flows.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>
#include <optional>

#include "profiler/watched.h"

namespace theseus::profiler {

// NCCL's threads find a communicator here by its slot, without a lock. One that has ended stays valid for some seconds.
inline constexpr uint32_t kSlots = 1 << 12;
inline constinit std::array<std::atomic<Watched*>, kSlots> watched_by_slot{};

// The steps that may still be sampled in this period. Their events cost too much to follow them all.
inline constinit std::atomic<int> step_quota{0};

// Returns the slot; none if no agent would read of the communicator, or no slot is free. `mask` is NCCL's variable for
// the events that calls raise, which is written until unwatch().
std::optional<uint32_t> watch(const Identity& identity, int* mask);
void unwatch(uint32_t slot);

}  // namespace theseus::profiler
