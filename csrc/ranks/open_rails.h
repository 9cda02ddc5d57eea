// The one place that chooses a network backend.
#pragma once

#include <memory>
#include <vector>

#include "transport/multirail/multirail.h"
#include "transport/peer.h"

namespace theseus {

// The connections of `rank` to the other `peers`: over RDMA if all have it, else over TCP.
Result<std::unique_ptr<MultiRail>> open_rails(const CommId& communicator, int rank, const std::vector<Peer>& peers,
                                              MultiRailOptions options);
// Tells the host's agent the NICs that lead to `peers`, as open_rails() does, for a user with queue pairs of its own.
void describe_rails_in_use(int rank, const std::vector<Peer>& peers);

}  // namespace theseus
