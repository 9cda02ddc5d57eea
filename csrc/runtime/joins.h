// Joining on threads of its own: for the ranks of one process, which wait for each other, and for a caller that has to
// stay responsive meanwhile.
#pragma once

#include <functional>
#include <vector>

#include "runtime/communicator.h"

namespace theseus {

struct Join {
  Communicator::Impl* impl;  // outlives run_joins()
  std::function<Status()> run;
};

// Returns the first error. An interrupt (base/os/interrupt.h) cancels all joins and is the result; so is an error of
// `check`, which is polled on the calling thread where it is not null.
Status run_joins(const std::vector<Join>& joins, const std::function<Status()>& check = nullptr);

}  // namespace theseus
