// The instructions of a TB as steps of moves, still in the terms of the plan. See flatten.h for the rules.
#pragma once

#include <cstdint>
#include <vector>

#include "schedule/plan.h"

namespace theseus {

// A message, or else local memory.
struct PlannedSource {
  int16_t connection = -1;
  Place place;
};

struct PlannedMove {
  std::vector<PlannedSource> sources;
  Place target;                // Buffer::None: it only sends
  std::vector<int16_t> sends;  // connections
  Place lent;                  // where the receivers may read the data themselves; Buffer::None: nowhere
};

struct PlannedStep {
  std::vector<PlannedMove> moves;
  size_t instruction = 0;  // its first
  bool begins_loop = false;
};

enum class Fusion : uint8_t {
  None,
  InHost,        // also marks the sends that can lend their data, which must therefore be stored
  BetweenHosts,  // likewise, but drops the stores that nothing else reads, and reuses Scratch
};

std::vector<PlannedStep> steps_of(const Plan& plan, int rank, const ThreadBlock& block, Fusion fusion);

}  // namespace theseus
