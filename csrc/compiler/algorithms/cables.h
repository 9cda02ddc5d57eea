// The algorithm for hosts that are cabled to each other with no switch (Topology::cables).
//
// Each chunk spreads from its owner along a tree of shortest paths, and ranks relay it. Chunks that have several such
// paths are split over them, so both directions of all cables of a ring carry the same bytes. Without cables, the hosts
// count as a ring.
#pragma once

#include <string>
#include <string_view>

#include "base/result.h"
#include "schedule/algorithm.h"
#include "schedule/topology.h"

namespace theseus {

inline constexpr std::string_view kCablesAlgorithm = "cables";

// For every collective that has plans. `left_out`: indices of cables not to use, separated by commas. InvalidArgument
// if it names no cable, or the others do not connect all hosts.
Result<Algorithm> along_cables(const std::string& left_out, Collective collective, const Topology& topology, int root);

}  // namespace theseus
