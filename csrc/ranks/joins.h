// Runs joins on threads of their own: for ranks of one process, which wait for each other, and for a caller that must
// stay interruptible.
#pragma once

#include <functional>
#include <vector>

#include "ranks/comm_state.h"

namespace theseus {

struct Join {
  CommState* state;  // outlives run_joins()
  std::function<Status()> run;
};

// Returns the first error. An interrupt (base/os/interrupt.h) cancels all joins and is the result; so is an error of
// `check`, which is polled on the calling thread where it is not null.
Status run_joins(const std::vector<Join>& joins, const std::function<Status()>& check = nullptr);

}  // namespace theseus
