// The times of the built-in algorithms on the GPUs of one host, in closed form. Choosing an algorithm must take
// microseconds, so it cannot compile their plans. Tests compare these forms with the real plans (plan_kernel.h).
#pragma once

#include <cstdint>

#include "base/types.h"
#include "compiler/algorithms/registry.h"
#include "schedule/topology.h"

namespace theseus {

// `ordered`: it adds in the order of THESEUS_DETERMINISTIC. `bytes`: as in RequestShape.
double built_in_seconds(Pattern pattern, bool ordered, Collective collective, uint64_t bytes, int ranks,
                        const GpuProfile& gpu);

}  // namespace theseus
