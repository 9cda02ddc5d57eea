// The times of the built-in algorithms on the GPUs of one host, in closed form. Choosing an algorithm must take
// microseconds, so it cannot compile their plans. Tests compare these forms with the real plans (plan_kernel.h).
#pragma once

#include <cstdint>
#include <string_view>

#include "base/types.h"
#include "schedule/topology.h"

namespace theseus {

// `bytes`: as in RequestShape. "star" is the tree of THESEUS_DETERMINISTIC. An algorithm that is not known here counts
// as `direct`.
double built_in_seconds(std::string_view algorithm, Collective collective, uint64_t bytes, int ranks,
                        const GpuProfile& gpu);

}  // namespace theseus
