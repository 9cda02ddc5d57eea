// The pairs of NICs that a connection may use. Both ends find the same.
#pragma once

#include <vector>

#include "net_plugin/control.h"

namespace theseus::nccl_net {

// At most kMaxPaths. The first joins the devices that NCCL has chosen, if a route can. The others are the rails that
// follow it. RailPair::own is the sender's.
std::vector<RailPair> paths_of(const Control& control);
// Of the fastest of them; 0: unknown.
uint32_t fastest_link(const Control& control, const std::vector<RailPair>& paths);

}  // namespace theseus::nccl_net
