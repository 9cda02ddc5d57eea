// The text in which the tuner keeps its results for the next job (THESEUS_TUNE_FILE; docs/reference/files.md).
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "base/types.h"
#include "schedule/topology.h"
#include "select/tuning/variant.h"

namespace theseus {

struct TunedChoice {
  std::string shape;  // shape_name() of the communicator
  Collective collective = Collective::AllReduce;
  uint64_t bytes = 1;  // the choice holds for the size class of this size
  Variant variant;     // a built-in algorithm
  double seconds = 0;
};

// "8ranks-2hosts-4rails-host-1f0c9a2e": equal for communicators whose results are interchangeable.
std::string shape_name(const Topology& topology, std::string_view device, uint64_t slot_bytes);

// A file is this header and one line for each choice. A later line overrides an earlier one, so writers only append.
std::string tuning_header();
std::string tuning_line(const TunedChoice& choice);
// InvalidArgument names the line at fault. An empty text has no choices.
Result<std::vector<TunedChoice>> parse_tuning(std::string_view text);

}  // namespace theseus
