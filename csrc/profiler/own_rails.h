// The rails on this process's flow page. Flows are counted by their place in that list.
#pragma once

#include <cstdlib>
#include <string_view>
#include <vector>

#include "transport/rail/flow_page.h"

namespace theseus::profiler {

// Empty until a communicator has described them.
inline std::vector<RailDescription> own_rails() {
  const Result<FlowPageReader> page = FlowPageReader::open(flow_page_fd());
  return page.ok() ? page->read().rails : std::vector<RailDescription>();
}

// This library's net plugin describes the rails and counts their flows itself.
inline bool uses_net_plugin() {
  const char* const name = std::getenv("NCCL_NET_PLUGIN");
  return name != nullptr && (std::string_view(name) == "theseus" || std::string_view(name).ends_with("net-theseus.so"));
}

}  // namespace theseus::profiler
