#include "net_plugin/site/plugin.h"

#include "base/env.h"
#include "net_plugin/detours.h"

namespace theseus::nccl_net::site {

std::string Plugin::obstacle() const {
  int count = 0;
  count_devices(&count);
  for (int device = 0; device < count; ++device) {
    const Result<Nic> nic = describe(device);
    if (!nic.ok()) return nic.status().message();
    if (nic->offloads) return "it leaves a part of each receive to the GPU (device offload)";
    if (std::cmp_greater(nic->max_grouped, kMaxGrouped)) return "it groups more than 8 receives";
  }
  return "";
}

// Rates are compared, so a fused device has only other fused ones beside it.
Result<std::vector<Nic>> Plugin::nics_from(int device) const {
  const Result<Nic> own = describe(device);
  if (!own.ok()) return own.status();
  std::vector<Nic> nics{*own};
  int count = 0;
  if (settings::failover()) count_devices(&count);
  for (int step = 1; step < count && nics.size() < kMaxPaths; ++step) {
    const Result<Nic> next = describe((device + step) % count);
    if (!next.ok() || next->parts.size() != own->parts.size()) continue;
    const auto overlaps = [&](const Nic& nic) {
      return std::ranges::find_first_of(nic.parts, next->parts) != nic.parts.end();
    };
    if (std::ranges::none_of(nics, overlaps)) nics.push_back(*next);
  }
  return nics;
}

}  // namespace theseus::nccl_net::site
