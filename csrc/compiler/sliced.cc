#include "compiler/sliced.h"

#include <algorithm>
#include <set>
#include <tuple>

#include "compiler/algorithms/multilevel/rail_rings.h"
#include "compiler/algorithms/registry.h"
#include "compiler/codegen/flatten.h"
#include "compiler/compile.h"

namespace theseus {
namespace {

int count_far_connections(const Algorithm& whole, const Topology& topology) {
  std::set<std::tuple<size_t, size_t, int>> connections;
  for (const Transfer& each : whole.transfers) {
    if (topology.host_of_rank[each.src] == topology.host_of_rank[each.dst]) continue;
    connections.emplace(each.src, each.dst, each.rail >= 0 ? each.rail : each.chunk % topology.rails);
  }
  std::vector<int> by_rank(topology.host_of_rank.size());
  for (const auto& [from, to, rail] : connections) {
    ++by_rank[from];
    ++by_rank[to];
  }
  return std::ranges::max(by_rank);
}

}  // namespace

// A separable algorithm brings its own order, since HPDS needs the transfers of all ranks.
Result<Plan> compile_sliced(const std::string& name, Collective collective, const Topology& topology, int root,
                            int rank) {
  const bool one_host = summary_of(topology).hosts == 1;
  const Result<Algorithm> built = build(name, collective, topology, root, one_host ? kAllRanks : rank);
  if (!built.ok()) return built.status();
  const bool in_own_order = built->separable && !one_host;
  Result<Plan> plan =
      in_own_order ? lower(*built, topology, rank, /*single=*/true) : compile(*built, topology, kSlicedPlans, rank);
  if (plan.ok())
    plan->most_far_connections =
        built->separable ? built->most_far_connections : count_far_connections(*built, topology);
  return plan;
}

Slicing slicing_of(int far_connections, uint32_t slot_bytes, int max_blocks, bool small) {
  // Each end is a socket or a queue pair, which the proxy polls.
  constexpr int kMostLongEnds = 96, kMostShortEnds = 256;
  constexpr uint32_t kMostLongBytes = 96 << 20;
  constexpr int kSlicesToFillANic = 3;
  if (far_connections == 0) return {static_cast<uint32_t>(max_blocks), true};
  if (small) return {.low_latency = true};
  const int long_ends = std::min(kMostLongEnds, static_cast<int>(kMostLongBytes / kFusedSlots / slot_bytes));
  const bool is_long = long_ends / far_connections >= std::min(kSlicesToFillANic, max_blocks);
  const int slices = std::clamp((is_long ? long_ends : kMostShortEnds) / far_connections, 1, max_blocks);
  return {static_cast<uint32_t>(slices), is_long};
}

// `multilevel` connects each host to many others, which leaves room for few slices. Its list of slow NICs is all that
// rings need.
std::string healing_on_gpus(const std::string& name, Collective collective, const Topology& topology) {
  const TopologySummary shape = summary_of(topology);
  const BuiltIn& rings = *find_built_in(std::string(kRailRingsAlgorithm));
  const bool fits = rings.makes(collective) && shape.ranks_per_host > 0 &&
                    shape.ranks_per_host <= kMostRanksOfARailRingHost &&
                    keeps_fixed_order(rings, topology.fixed_order, collective, shape);
  return fits && name.starts_with("multilevel:") ? rings.name + name.substr(name.find(':')) : name;
}

}  // namespace theseus
