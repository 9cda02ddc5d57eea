// Plans from outside the library: what they are correct for, and which connections they get here.
#pragma once

#include <string>
#include <vector>

#include "base/result.h"
#include "schedule/plan.h"
#include "schedule/topology.h"
#include "transport/peer.h"

namespace theseus {

struct PlanProperties {
  bool in_place = false;
  bool out_of_place = false;
  bool any_count = false;  // false: counts must be multiples of chunks_per_block
  bool scales = false;     // correct even if inputs are scaled as they are read
};

// Verifies the whole plan in a file. Returns the verifier's error if the plan is correct for no use, or if
// `topology` asks for the fixed order and the plan adds in another.
Result<PlanProperties> prove(const std::string& file, int slots, const Topology& topology);

// The slots that a sender can count on. A receiver may delay announcing up to half of the slots that it has released
// (RecvPort::release), unless half of them is only one.
int dependable_slots(const std::vector<Peer>& peers);

// Gives every connection a FIFO of its own. Plans number rails and channels freely, but hosts have a fixed number of
// rails, and inside a host there are none. Both ends have the same connections, so both number them alike.
Status place_connections(RankPlan& part, const Topology& topology);

}  // namespace theseus
