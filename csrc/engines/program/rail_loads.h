// How a plan loads each rail, which failover must know to leave a slow but lightly loaded rail alone.
#pragma once

#include <vector>

#include "schedule/plan.h"

namespace theseus {

// SendPort::set_load() for each connection of a rank; 1 for those that send nothing.
std::vector<float> rail_loads(const RankPlan& part);

}  // namespace theseus
