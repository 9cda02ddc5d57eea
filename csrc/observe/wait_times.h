// A histogram of how long the calls of this process have waited, by collective, for the agent's metrics.
//
// A call counts from the moment at which it stops spinning, so one that ends sooner costs nothing and is left out.
#pragma once

#include <cstdint>
#include <string>

#include "base/types.h"

namespace theseus {

// From any thread.
void count_wait(Collective collective, uint64_t ns);
// The payload of a REPORT, as theseus_py/agent/ipc/waits.py reads it. Empty if no call has waited.
std::string encode_wait_times();

}  // namespace theseus
