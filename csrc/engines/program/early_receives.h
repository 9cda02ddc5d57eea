// Which receives of a rank may have their data written to the output at any time of a request, even ahead of the
// instructions before them.
//
// That holds if nothing else writes the chunk, and nothing can still need what it held. In a call that is in place it
// holds an input. If one instruction reads that and the collective reduces, the value that arrives contains this input,
// so the reading is over.
#pragma once

#include <vector>

#include "schedule/plan.h"

namespace theseus {

// By chunk of the output; false for those beyond the end.
std::vector<bool> early_receives(const Plan& plan, const RankPlan& part);

}  // namespace theseus
