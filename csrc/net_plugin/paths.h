// The pairs of NICs that a connection may use. Both ends find the same.
#pragma once

#include <vector>

#include "net_plugin/control.h"
#include "net_plugin/detours.h"

namespace theseus::nccl_net {

// At most kMaxPaths. The first ones join the devices that NCCL has chosen, if a route can. The others are the rails
// that follow them. RailPair::own is the sender's.
std::vector<RailPair> paths_of(const Control& control);
// How many of them, from the first on, join those devices.
size_t own_paths(const Control& control);
// For the sender.
Detours detours_of(const Control& control, const std::vector<RailPair>& paths, const Detours::Timing& timing);
// When Detours::active() has changed. `path`: the first own one, in words.
void log_detour(const std::string& path, const Detours& detours);

}  // namespace theseus::nccl_net
