// This profiler's own handling of NCCL's events, for each layout of the interface.
#pragma once

#include "profiler/abi.h"

namespace theseus::profiler {

extern const Plugin4 kOwnPlugin4;
extern const Plugin5 kOwnPlugin5;
extern const Plugin8 kOwnPlugin8;

}  // namespace theseus::profiler
