// Communicators that replace each other, as those of a reconfigured process group do. They form a lineage.
//
// A host that the newest communicator of a lineage lacks is dismissed from the job's member list
// (theseus_py/agent/raft/members.py), so that the agents keep their quorum. If it still has ranks in another
// communicator, it hears of that there, and its agent enters the list again. Thread-safe.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace theseus {

// Call it before a communicator of a lineage is made.
void expect_successors();
// Whether this process has made, or is making, such a communicator.
bool has_lineages();

// `hosts`: the identities of the new communicator's hosts, by rank.
void note_successor(const std::string& lineage, std::vector<std::string> hosts);
// When a lineage got its newest communicator, if that has these hosts; else 0. Wall clock, in ns.
uint64_t time_of_succession(const std::vector<std::string>& hosts);
// Tells the agent of successions that came before it had a member list.
void tell_agent_of_successions();

}  // namespace theseus
