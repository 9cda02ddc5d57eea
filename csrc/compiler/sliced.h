// Built-in algorithms for GPUs. A rank's part has one TB, of which the kernel runs many copies, each on a slice of the
// data and on connections of its own. So all TBs have the same load, and their number does not grow with the job.
#pragma once

#include <cstdint>
#include <string>

#include "base/result.h"
#include "schedule/algorithm.h"
#include "schedule/plan.h"
#include "schedule/topology.h"

namespace theseus {

// The part of `rank`, or of all ranks. `name`: as for build(). Sets Plan::most_far_connections.
Result<Plan> compile_sliced(const std::string& name, Collective collective, const Topology& topology, int root,
                            int rank);

struct Slicing {
  uint32_t slices = 1;       // the most
  bool long_slots = false;   // between hosts; the short ones are those of host memory, which shrink as a job grows
  bool low_latency = false;  // between hosts, its connections have LL lines too
};

// Each slice has connections of its own, so a plan with many gets fewer slices, and then short slots. One for `small`
// requests gets one slice with short slots and lines. `slot_bytes`: of long slots.
Slicing slicing_of(int far_connections, uint32_t slot_bytes, int max_blocks, bool small = false);

// The algorithm by which these GPUs run a schedule of the healer.
std::string healing_on_gpus(const std::string& name, Collective collective, const Topology& topology);

}  // namespace theseus
