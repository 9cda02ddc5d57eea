// Which requests may bypass their plan, by reading and writing the other ranks' buffers (SharedExecution).
#pragma once

#include <cstddef>

#include "base/types.h"

namespace theseus {

inline constexpr int kMaxSharingRanks = 16;

// Equal on all ranks. `bytes`: the total over all ranks.
inline bool worth_sharing(Collective collective, size_t bytes, int ranks) {
  // Below this size, the exchange of addresses costs too much compared to the request.
  constexpr size_t kSmallestBytes = 256 << 10;
  switch (collective) {
    case Collective::AllReduce:
    case Collective::AllGather:
    case Collective::ReduceScatter:
    case Collective::AllToAll:
    case Collective::Broadcast: return ranks > 1 && ranks <= kMaxSharingRanks && bytes >= kSmallestBytes;
    default: return false;
  }
}

}  // namespace theseus
