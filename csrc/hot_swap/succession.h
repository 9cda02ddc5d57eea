// Communicators that replace each other, as those of a reconfigured process group do. They form a lineage.
//
// A host that the newest communicator of a lineage lacks is dismissed from the job's member list
// (theseus_py/agent/raft/members.py), so that the agents keep their quorum. If it still has ranks in another
// communicator, it hears of that there, and its agent enters the list again. Thread-safe.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/ids.h"

namespace theseus {

struct Generation {
  CommId communicator;
  std::vector<std::string> hosts;  // identities, by rank; empty if it has one rank
  int rank = 0;                    // this process's
};

// Call it before a communicator of a lineage is made.
void expect_successors();
// Whether this process has made, or is making, such a communicator.
bool has_lineages();

void note_successor(const std::string& lineage, Generation successor);
// A shrink dismisses hosts too. The others keep their order, so it needs no lineage, and the parent may live on.
void note_shrink(const Generation& parent, Generation child);
void note_end_of(const CommId& communicator);
// When a lineage got its newest communicator, if that has these hosts; else 0. Wall clock, in ns. It is also 0 beside a
// larger communicator of another lineage: a sub-group does not give the order of the job's hosts.
uint64_t time_of_succession(const std::vector<std::string>& hosts);
// Tells the agent of successions that came before it had a member list.
void tell_agent_of_successions();

}  // namespace theseus
