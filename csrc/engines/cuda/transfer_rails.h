// Moves the sends of kernels off slow NICs, by the weights that sends on host memory have (host/transfers/routes.h).
// The proxy decides for each message, so replays of a CUDA graph adapt too.
#pragma once

#include <functional>

#include "ranks/team.h"
#include "schedule/plan.h"

namespace theseus {

// ProxyOptions::next_rail of a transfer's connection; null where there is only one rail. `team` outlives it.
std::function<int()> rails_of_transfers(const Team& team, const Connection& connection);

}  // namespace theseus
