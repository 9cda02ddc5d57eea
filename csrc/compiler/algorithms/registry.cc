#include "compiler/algorithms/registry.h"

#include <bit>

#include "compiler/algorithms/cables.h"
#include "compiler/algorithms/healed.h"
#include "compiler/algorithms/multilevel/multilevel.h"
#include "compiler/algorithms/multilevel/rail_rings.h"
#include "schedule/fixed_order.h"
#include "schedule/places.h"

namespace theseus {
namespace {

constexpr uint32_t bit(Collective collective) { return 1u << static_cast<int>(collective); }
constexpr uint32_t kAllReduce = bit(Collective::AllReduce);
constexpr uint32_t kHalves = bit(Collective::AllGather) | bit(Collective::ReduceScatter);
constexpr uint32_t kTrees = bit(Collective::Broadcast) | bit(Collective::Reduce);
constexpr uint32_t kAllToAll = bit(Collective::AllToAll);
constexpr uint32_t kRooted = bit(Collective::Gather) | bit(Collective::Scatter);

Result<Algorithm> build_one_shot(Collective, const Topology& topology, int) {
  return one_shot(static_cast<int>(topology.host_of_rank.size()));
}
Result<Algorithm> build_direct(Collective collective, const Topology& topology, int root) {
  return direct(collective, topology, root);
}
Result<Algorithm> build_ring(Collective collective, const Topology& topology, int root) {
  return ring(collective, topology, root);
}
Result<Algorithm> build_tree(Collective collective, const Topology& topology, int root) {
  if (topology.fixed_order == FixedOrder::None || !is_reducing(collective)) return tree(collective, topology, root);
  Result<Algorithm> algorithm = multilevel("chunks=1", collective, topology, root, kAllRanks);
  if (algorithm.ok()) algorithm->name = "tree(fixed order)";
  return algorithm;
}
Result<Algorithm> build_doubling(Collective collective, const Topology& topology, int) {
  return recursive_doubling(collective, topology);
}
Result<Algorithm> build_halving_doubling(Collective, const Topology& topology, int) {
  return halving_doubling(topology);
}
Result<Algorithm> build_pairwise(Collective, const Topology& topology, int) { return pairwise(topology); }

Result<Algorithm> build_multilevel(Collective collective, const Topology& topology, int root) {
  return multilevel("", collective, topology, root, kAllRanks);
}

Result<Algorithm> build_rail_rings(Collective collective, const Topology& topology, int) {
  return rail_rings("", collective, topology, kAllRanks);
}

Result<Algorithm> build_cables(Collective collective, const Topology& topology, int root) {
  return along_cables("", collective, topology, root);
}

bool adds_hosts_first(FixedOrder order, const TopologySummary& shape) {
  return order == FixedOrder::ByHost ? shape.hosts <= kMaxHostsInOneSum : shape.subtrees <= shape.hosts;
}

bool in_any_order(FixedOrder /*order*/, Collective /*collective*/, const TopologySummary& /*shape*/) { return true; }
bool in_own_order(FixedOrder /*order*/, Collective /*collective*/, const TopologySummary& /*shape*/) { return false; }
bool folds_all_at_once(FixedOrder order, Collective /*collective*/, const TopologySummary& shape) {
  return order == FixedOrder::Tree ||
         (shape.hosts <= kMaxHostsInOneSum && (shape.hosts == 1 || shape.hosts == shape.ranks));
}
// Its Reduce adds the root last.
bool folds_host_by_host(FixedOrder order, Collective collective, const TopologySummary& shape) {
  return adds_hosts_first(order, shape) && collective != Collective::Reduce;
}
// A ring begins at another host for each chunk, which makes no difference only for two.
bool rings_between_hosts(FixedOrder order, Collective /*collective*/, const TopologySummary& shape) {
  return adds_hosts_first(order, shape) && shape.hosts <= 2;
}
// Ranks beyond a power of two are added to the first ones.
bool pairs_neighbours(FixedOrder order, Collective /*collective*/, const TopologySummary& shape) {
  return order == FixedOrder::Tree && std::has_single_bit(static_cast<unsigned>(shape.ranks));
}

std::string names_for(Collective collective) {
  std::string names;
  for (const BuiltIn& entry : built_ins()) {
    if (entry.makes(collective)) names += (names.empty() ? "" : ", ") + std::string(entry.name);
  }
  return names.empty() ? "none" : names;
}

Status check_order(const BuiltIn& wanted, FixedOrder order, Collective collective, const TopologySummary& summary) {
  if (keeps_fixed_order(wanted, order, collective, summary)) return {};
  std::string names;
  for (const BuiltIn& entry : built_ins()) {
    if (!entry.makes(collective) || !keeps_fixed_order(entry, order, collective, summary)) continue;
    if (!entry.needs_even_hosts || summary.ranks_per_host > 0)
      names += (names.empty() ? "" : ", ") + std::string(entry.name);
  }
  return Status::argument("algorithm '" + std::string(wanted.name) + "' does not add in the order of " +
                          name_of(order) + " on these hosts; these do: " + names);
}

Status check_place(Collective collective, const Topology& topology, const TopologySummary& summary, int root) {
  if (summary.ranks < 1) return Status::argument("a topology needs at least one rank");
  if (topology.rails < 1) return Status::argument("a topology needs at least one rail");
  if (!topology.nics.empty() && topology.nics.size() != topology.host_of_rank.size() * topology.all_rails()) {
    return Status::argument("a topology names one NIC for each rail of each rank, or none");
  }
  if (is_rooted(collective) && (root < 0 || root >= summary.ranks)) {
    return Status::argument("root " + std::to_string(root) + " is not among the " + std::to_string(summary.ranks) +
                            " ranks");
  }
  return {};
}

}  // namespace

// Nothing that ends with the program: threads may still make plans then.
std::span<const BuiltIn> built_ins() {
  static constexpr BuiltIn table[] = {
      {"one_shot", Pattern::OneShot, "everyone sends all to everyone and folds", kAllReduce, false, build_one_shot,
       folds_all_at_once},
      {"direct", Pattern::Direct, "each chunk straight from its owner to all; reduced by its owner",
       kAllReduce | kHalves | kTrees | kAllToAll | kRooted, false, build_direct, folds_all_at_once},
      {"ring", Pattern::Ring, "a ring per rail; a chain for rooted collectives", kAllReduce | kHalves | kTrees, false,
       build_ring, in_own_order},
      {"tree", Pattern::Tree, "binomial tree", kAllReduce | kTrees, false, build_tree, in_any_order},
      {"doubling", Pattern::Doubling, "recursive doubling of whole messages", kAllReduce | bit(Collective::AllGather),
       false, build_doubling, pairs_neighbours},
      {"halving", Pattern::Doubling, "recursive halving", bit(Collective::ReduceScatter), false, build_doubling,
       in_own_order},
      {"halving_doubling", Pattern::HalvingDoubling, "recursive halving, then doubling", kAllReduce, false,
       build_halving_doubling, in_own_order},
      {"hierarchical", Pattern::Hierarchical, "ranks of a host share the work, equal local ranks meet over their rails",
       kAllReduce | kHalves | kTrees, true, hierarchical, folds_host_by_host},
      {"hm", Pattern::HierarchicalMesh, "full mesh inside hosts, a ring between the equal local ranks of all hosts",
       kAllReduce | kHalves, true, hierarchical_mesh, rings_between_hosts},
      {"pairwise", Pattern::Pairwise, "rounds of disjoint pairs", kAllToAll, false, build_pairwise, in_own_order},
      {"multilevel", Pattern::Multilevel,
       "direct exchanges in groups of up to 16 hosts, then between groups; balances unequal NICs",
       kAllReduce | kHalves | kTrees | kAllToAll, false, build_multilevel, in_any_order},
      {"cables", Pattern::Cables, "shortest paths between hosts that are cabled with no switch; else a two-way ring",
       kAllReduce | kHalves | kTrees | kAllToAll | kRooted, false, build_cables, in_own_order},
      {"rail_rings", Pattern::RailRings,
       "a ring over the hosts for each NIC, fed by all ranks of a host; balances unequal NICs", kAllReduce | kHalves,
       true, build_rail_rings, in_own_order},
  };
  return table;
}

const BuiltIn* find_built_in(const std::string& name) {
  for (const BuiltIn& entry : built_ins()) {
    if (name == entry.name) return &entry;
  }
  return nullptr;
}

bool keeps_fixed_order(const BuiltIn& algorithm, FixedOrder order, Collective collective,
                       const TopologySummary& shape) {
  return order == FixedOrder::None || !is_reducing(collective) || shape.ranks <= 2 ||
         algorithm.keeps_order(order, collective, shape);
}

Result<Algorithm> build(const std::string& name, Collective collective, const Topology& topology, int root, int rank) {
  const TopologySummary summary = summary_of(topology);
  if (is_healed(name)) {
    THESEUS_TRY(check_place(collective, topology, summary, root));
    return healed(name.substr(name.find(':') + 1), collective, topology, root);
  }
  const std::string stem = name.substr(0, name.find(':'));
  const std::string arguments = name.substr(std::min(name.size(), stem.size() + 1));
  const bool is_multilevel = stem == "multilevel";
  const bool is_separable = is_multilevel || stem == kRailRingsAlgorithm;
  const BuiltIn* entry = find_built_in(is_separable || stem == kCablesAlgorithm ? stem : name);
  const std::string choice = "; for " + std::string(name_of(collective)) + " there are: " + names_for(collective);
  if (entry == nullptr) return Status::argument("there is no algorithm '" + name + "'" + choice);
  if (!entry->makes(collective)) {
    return Status::argument("algorithm '" + name + "' is not made for " + name_of(collective) + choice);
  }
  THESEUS_TRY(check_place(collective, topology, summary, root));
  THESEUS_TRY(check_order(*entry, topology.fixed_order, collective, summary));
  if (is_separable) {
    if (rank < kAllRanks || rank >= summary.ranks) return Status::argument("there is no rank " + std::to_string(rank));
    return is_multilevel ? multilevel(arguments, collective, topology, root, rank)
                         : rail_rings(arguments, collective, topology, rank);
  }
  if (stem == kCablesAlgorithm) return along_cables(arguments, collective, topology, root);
  return entry->build(collective, topology, root);
}

}  // namespace theseus
