// What a communicator tells its user about plans.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "base/types.h"

namespace theseus {

// A plan that load_plan() has accepted.
struct LoadedPlan {
  int id = 0;  // for CollectiveCall::plan; the same on all ranks
  std::string name;
  Collective collective = Collective::AllReduce;
  int root = 0;
  int chunks_per_block = 1;
  // The placements that the plan is correct for. Most plans are correct for both.
  bool in_place = false;
  bool out_of_place = false;
  // False: counts that are not a multiple of chunks_per_block run on padded copies of the buffers.
  bool any_count = false;
  // False: the plan may read an input that it has written, so it cannot scale inputs (PreMulSum, floating-point Avg).
  bool scales = false;
  int thread_blocks = 0;  // of this rank
  int connections = 0;    // of this rank, both directions
};

// How a request would run, for `theseus explain`.
struct Explanation {
  struct Candidate {
    std::string algorithm;
    bool usable;
    double score;  // predicted seconds, lower is better; meaningless where not usable
    std::string reason;
    double measured = 0;  // seconds, by the tuner; 0: not measured
  };
  std::string chosen;
  std::string reason;
  std::vector<Candidate> candidates;
  std::optional<bool> settled = {};  // nothing: such requests are not tuned
  uint64_t trials = 0;               // requests that the tuner has spent on them
};

}  // namespace theseus
