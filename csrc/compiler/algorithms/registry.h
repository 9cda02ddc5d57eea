// The one table of built-in algorithms.
#pragma once

#include <span>
#include <string>

#include "base/result.h"
#include "compiler/algorithms/algorithms.h"

namespace theseus {

// How an algorithm moves its data. The cost models switch over it without a default, so a new one cannot be forgotten.
enum class Pattern : uint8_t {
  OneShot,
  Direct,
  Ring,
  Tree,
  Doubling,
  HalvingDoubling,
  Hierarchical,
  HierarchicalMesh,
  Pairwise,
  Multilevel,
  Cables,
  RailRings,
};

struct BuiltIn {
  const char* name;
  Pattern pattern;
  const char* summary;    // for people
  uint32_t collectives;   // bit per Collective
  bool needs_even_hosts;  // hosts with equal numbers of ranks
  Result<Algorithm> (*build)(Collective, const Topology&, int root);
  // See keeps_fixed_order(); asked only for reductions of more than two ranks.
  bool (*keeps_order)(FixedOrder, Collective, const TopologySummary&);

  bool makes(Collective collective) const { return (collectives >> static_cast<int>(collective) & 1) != 0; }
};

std::span<const BuiltIn> built_ins();
// Null where there is none of that name.
const BuiltIn* find_built_in(const std::string& name);

// Whether build() makes the algorithm add in that order (schedule/fixed_order.h) for every placement of this shape.
bool keeps_fixed_order(const BuiltIn& algorithm, FixedOrder order, Collective collective, const TopologySummary& shape);

// InvalidArgument for an unknown name (the message lists those for this collective), an unsupported collective,
// unsuitable hosts, or a root out of range. "healed:<arguments>" is not in the table, since no policy can choose it
// without its arguments (healed.h).
// "multilevel", "rail_rings" and "cables" may be followed by ":<arguments>".
// With a `rank`, a separable algorithm has only that rank's transfers.
// With Topology::fixed_order, the result adds in the fixed order; an algorithm that cannot is refused.
Result<Algorithm> build(const std::string& name, Collective collective, const Topology& topology, int root = 0,
                        int rank = kAllRanks);

}  // namespace theseus
