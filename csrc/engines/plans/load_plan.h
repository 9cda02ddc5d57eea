// Loads a plan file on all ranks or on none: every rank passes the same file, and the lowest rank of each host verifies
// it.
#pragma once

#include <functional>
#include <string>

#include "engines/plans/plan_store.h"
#include "ranks/rank_control.h"

namespace theseus {

// Collective, under the communicator's lock. `check_runs` gets this rank's part, and fails if it cannot run here.
Result<LoadedPlan> load_plan_file(const std::string& file, const Team& team, RankControl& control, PlanStore& store,
                                  const std::function<Status(const Plan&)>& check_runs);

}  // namespace theseus
