// Ageing prevents starvation: a coflow that has yielded for long enough sends one chunk, and then yields again.
#pragma once

#include <algorithm>
#include <cstdint>

#include "priority/coflow.h"

namespace theseus {

// Data-parallel traffic is needed last, so that it is held the longest.
inline constexpr uint64_t kGatingHoldNs = 2'000'000;
inline constexpr uint64_t kDataParallelHoldNs = 10'000'000;
// On a slow link a chunk takes long: what ages in takes at most one part in so many of it.
inline constexpr uint64_t kGatingHoldChunks = 4;
inline constexpr uint64_t kDataParallelHoldChunks = 20;

// After being held for how long, in ns, a coflow may send a chunk in spite of more urgent ones of its job. `chunk_ns`:
// what the chunk takes on an empty link; 0 where that is not known.
constexpr uint64_t longest_hold_ns(uint64_t key, uint64_t chunk_ns) {
  return is_data_parallel(key) ? std::max(kDataParallelHoldNs, kDataParallelHoldChunks * chunk_ns)
                               : std::max(kGatingHoldNs, kGatingHoldChunks * chunk_ns);
}

}  // namespace theseus
