// torch's collectives in terms of the communicator's.
#pragma once

#include "process_group/job.h"

namespace theseus::pg {

// Fills `job` for a collective that check() has accepted. InvalidArgument: the reduction does not fit the type.
Status plan_collective(const Call& call, int rank, int size, Job& job);

}  // namespace theseus::pg
