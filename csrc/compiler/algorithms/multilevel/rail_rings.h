// The algorithm for GPUs on several hosts: a ring over the hosts for each NIC, which all ranks of a host feed directly.
//
// At each host, one fold adds the sum that has come round to the values of all its ranks, and goes straight on to the
// next host. A result is passed on, and given to the host's ranks, as it arrives. So a rank has two connections for
// each of its NICs at any size of job, and moves no more bytes through its memory than in a plain ring, in 1 / (ranks
// of a host) of the steps.
//
// Around a slow NIC, only the two hops of its host change (ring_lanes.h), or an AllReduce goes without that ring.
// The relays of a detour run beside the other rounds (ring_timetable.h). Each rank builds only its own transfers.
#pragma once

#include <string_view>

#include "base/result.h"
#include "schedule/algorithm.h"
#include "schedule/topology.h"

namespace theseus {

inline constexpr std::string_view kRailRingsAlgorithm = "rail_rings";
// A fold takes at most 64 operands, and one comes from another host.
inline constexpr int kMostRanksOfARailRingHost = 63;

// AllReduce, AllGather and ReduceScatter; the transfers of `rank`, or of kAllRanks. `arguments`: as in arguments.h, of
// which only `slow` counts. InvalidArgument if they are malformed, if they name slow NICs and the plan gains nothing
// here, or if the hosts have unequal numbers of ranks.
Result<Algorithm> rail_rings(std::string_view arguments, Collective collective, const Topology& topology, int rank);

}  // namespace theseus
