// This library's kernel on a real plan, as the cost model sees it.
#pragma once

#include <cstddef>
#include <map>

#include "base/result.h"
#include "compiler/codegen/launch_shape.h"
#include "schedule/plan.h"
#include "select/cost/kernel_time.h"

namespace theseus {

// The interpreting kernel. tests/device compares its loads in flight and its fences with the SASS. The dependent loads
// are read from the source: two at entry and one at the end, and in each step the poll.
inline constexpr KernelCode kSimpleCode{
    .unroll = 8, .moves_at_once = 16, .entry_loads = 3, .step_loads = 1, .send_fences = 1, .receive_fences = 1};
inline constexpr KernelCode kLlCode{
    .ll = true, .sources_at_once = 8, .moves_at_once = 16, .entry_loads = 3, .step_loads = 1};

// A kernel without steps yet, for chunks of `chunk_bytes`, and what a TB moves of a chunk in one micro-batch.
struct ShapedKernel {
  ModelKernel kernel;
  double piece = 0;
};
ShapedKernel shaped_kernel(const LaunchShape& shape, double chunk_bytes);

// The bytes of the busiest slice over those of the mean one.
double first_slice_over_mean(const LaunchShape& shape, double chunk_bytes);

// The most messages in a row of which each waits for the one before, and the most of such a row between hosts.
struct Hops {
  int all = 0;
  int remote = 0;
};

struct PlanKernelModel {
  ModelKernel kernel;
  Hops hops;                     // of one micro-batch
  double busiest_over_mean = 1;  // of the bytes that the TBs of all ranks read and write
};

struct ModelCluster {
  const Topology& topology;
  const GpuMachine& machine;
  std::map<NicId, int> slow = {};  // the percentage of its speed that a NIC has left
};

// `plan` has all ranks with one TB each (compiler/sliced.h), or the result is InvalidArgument. `count`, `element`: as
// in launch_shape(). The call is out of place.
Result<PlanKernelModel> model_of_plan(const Plan& plan, size_t count, size_t element, const LaunchLimits& limits,
                                      const ModelCluster& cluster);

}  // namespace theseus
