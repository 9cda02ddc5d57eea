// Finds the profiler that NCCL would have loaded if NCCL_PROFILER_PLUGIN did not name ours.
#pragma once

namespace theseus::profiler {

// Its table for that version of the interface; null if it has none, or if there is no such profiler. The first call
// loads it. That call must have NCCL's newest version, and come after NCCL has loaded its net plugin.
const void* site_table(int version);

// Whether our net plugin carries the data itself, and has left it neither to the site's plugin nor to NCCL.
bool net_plugin_counts_flows();

}  // namespace theseus::profiler
