// The rails on this process's flow page. Flows are counted by their place in that list.
#pragma once

#include <vector>

#include "transport/rail/flow_page.h"

namespace theseus::profiler {

// Empty until a communicator has described them.
inline std::vector<RailDescription> own_rails() {
  const Result<FlowPageReader> page = FlowPageReader::open(flow_page_fd());
  return page.ok() ? page->read().rails : std::vector<RailDescription>();
}

}  // namespace theseus::profiler
