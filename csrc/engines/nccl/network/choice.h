// Which transport carries a communicator of the real NCCL between hosts: the net plugin, or what NCCL alone would use.
#pragma once

#include "engines/nccl/real_comm.h"
#include "ranks/rank_control.h"

namespace theseus {

// Collective, before NCCL makes the communicator's id. All ranks choose alike, and the plugin only if it has passed its
// check on all. Rank 0 tells the user. It is an error only if an exchange fails.
Result<RealComm::Network> choose_network(RankControl& control, const Team& team, const RealComm::Place& place,
                                         const Deadline& deadline);

}  // namespace theseus
