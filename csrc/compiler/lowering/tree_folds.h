// Sums in FixedOrder::Tree. A Fold adds from left to right, so one that takes more than three subtrees may have to
// become several instructions. They stay in its TB, and keep what they have added so far in its destination.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "schedule/plan.h"

namespace theseus {

struct TreeFold {
  int32_t tb;
  int32_t step;
  std::vector<int> lowest;  // by operand, rising: the lowest rank that has contributed to it
};

// Replaces each of these Folds by instructions that add its operands as the tree does.
void split_folds(std::span<const TreeFold> folds, RankPlan& part);

}  // namespace theseus
