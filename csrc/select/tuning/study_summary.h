// What the tuner knows about one collective and size class, as reports and explanations show it.
#pragma once

#include <cstdint>
#include <vector>

#include "base/types.h"
#include "select/tuning/variant.h"

namespace theseus {

enum class Standing : uint8_t { Waiting, Racing, Slower, Chosen, Removed };

struct Entrant {
  Variant variant;
  double predicted = 0;  // seconds for a request of the study's size; 0: there is no model
  double measured = 0;   // the same, without the wait for late ranks; 0: not measured
  Standing standing = Standing::Waiting;
};

struct StudySummary {
  Collective collective = Collective::AllReduce;
  uint64_t bytes = 0;   // the size that the times are for
  uint64_t trials = 0;  // requests spent on trials
  bool settled = false;
  size_t running = 0;  // the entrant that runs between trials
  std::vector<Entrant> entrants;
};

}  // namespace theseus
