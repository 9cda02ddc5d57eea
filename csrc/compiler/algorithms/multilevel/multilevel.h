// The algorithm for large communicators, and for any communicator with slow NICs.
//
// Each chunk is reduced and distributed along a tree of hosts (host_tree.h), in which hosts with slow NICs lead less
// often. Each message takes the least loaded lane (fabric.h), through whichever rank of the host has that NIC. Hosts
// may have any numbers of ranks.
//
// Chunks follow each other through time, and each phase of a chunk comes a fixed lag after the one before. So every
// connection streams from beginning to end, and reduction overlaps distribution. A transfer's step is its time, which
// fixes the order of additions. Where that must be the fixed order (schedule/fixed_order.h), all sums of a group of
// hosts meet in one fold instead.
//
// All ranks work out the same messages between hosts, in O(hosts) memory, and each keeps only its own transfers.
#pragma once

#include <string_view>

#include "base/result.h"
#include "schedule/algorithm.h"
#include "schedule/topology.h"

namespace theseus {

// AllReduce, AllGather, ReduceScatter, Broadcast, Reduce and AllToAll; the transfers of `rank`, or of kAllRanks.
// `arguments`: see arguments.h. InvalidArgument if they are malformed, or name slow NICs and the plan gains nothing
// here.
Result<Algorithm> multilevel(std::string_view arguments, Collective collective, const Topology& topology, int root,
                             int rank);

}  // namespace theseus
