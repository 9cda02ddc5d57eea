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

}  // namespace theseus
