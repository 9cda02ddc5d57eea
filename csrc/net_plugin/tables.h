// The functions that NCCL calls: the choice of a transport in init, and the checks of their arguments.
#pragma once

#include <atomic>
#include <string>

#include "drivers/nccl/net_plugin.h"

namespace theseus::nccl_net {

using nccl::kPluginName;

inline constexpr const char* kOnlyOneNic = "there is only one NIC, so none could take over";
// Whether the plugin is of any use with so many NICs. With one, it can only order traffic, as `--hermod` asks.
bool is_useful_with(int nics);

// See nccl::kNetPluginMark.
extern "C" std::atomic<int> theseusNetPlugin;  // NOLINT(readability-identifier-naming)

// Whenever NCCL loads the plugin. Null for a version that we lack. `of_site`: the table to wrap, or null.
const void* net_table(int version, const char* name, const void* of_site);
// Whenever an NCCL loads the plugin that then fuses its devices anew.
void forget_fused_devices();
// See nccl::NetPlugin::obstacle.
std::string obstacle_after_init();
// Against the known faults of the NCCL that has this address.
void guard_nccl(const void* in_nccl);
// Tells the user and the profiler that NCCL calls the site's plugin directly.
void leave_to_site(const std::string& name, const std::string& why);

}  // namespace theseus::nccl_net
