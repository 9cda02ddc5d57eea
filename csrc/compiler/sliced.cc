#include "compiler/sliced.h"

#include <algorithm>
#include <map>
#include <set>
#include <span>
#include <tuple>
#include <utility>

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

// The messages of `hierarchical` to all other hosts can travel at once. HPDS sends each as soon as its chunk is there,
// and a TB then waits for the network once for each host. Only an AllGather has all its chunks from the start.
bool keeps_its_steps(const std::string& name, Collective collective) {
  return name == "hierarchical" && collective != Collective::AllGather;
}

// Divides each step into as many as its busiest connection has messages. What one rank folds stays together.
void divide_steps(Algorithm& algorithm) {
  const auto arrival = [](const Transfer& each) { return std::tuple(each.step, each.chunk, each.dst); };
  std::ranges::stable_sort(algorithm.transfers, {}, arrival);
  std::map<std::tuple<int, int, int>, int> first_free;  // step, by connection
  int first = 0, end = 0, step_at_hand = -1;
  for (auto begin = algorithm.transfers.begin(); begin != algorithm.transfers.end();) {
    const std::span fold(begin,
                         std::ranges::upper_bound(begin, algorithm.transfers.end(), arrival(*begin), {}, arrival));
    if (std::exchange(step_at_hand, begin->step) != begin->step) first = end;
    int step = first;
    for (const Transfer& each : fold) step = std::max(step, first_free[{each.src, each.dst, each.rail}]);
    for (Transfer& each : fold) {
      each.step = step;
      first_free[{each.src, each.dst, each.rail}] = step + 1;
    }
    end = std::max(end, step + 1);
    begin += std::ssize(fold);
  }
  algorithm.sends_first = true;
}

}  // namespace

// A separable algorithm brings its own order, since HPDS needs the transfers of all ranks. So does one
// that keeps its steps.
Result<Plan> compile_sliced(const std::string& name, Collective collective, const Topology& topology, int root,
                            int rank) {
  const bool one_host = summary_of(topology).hosts == 1;
  Result<Algorithm> built = build(name, collective, topology, root, one_host ? kAllRanks : rank);
  if (!built.ok()) return built.status();
  if (!one_host && keeps_its_steps(name, collective)) divide_steps(*built);
  const bool in_own_order = (built->separable || built->sends_first) && !one_host;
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
