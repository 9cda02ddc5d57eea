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

Code Plugin::count_shown(int* count) const {
  const Code code = count_devices(count);
  if (code == Code::Success) *count = std::min(*count, shown_.load());
  return code;
}

// NCCL fuses in the same order after each load.
Code Plugin::fuse(int* device, int* count_and_parts) const {
  if (int count = 0; count_devices(&count) == Code::Success && shown_ < count) {
    const Result<Nic> next = describe(shown_);
    const std::span parts(count_and_parts + 1, static_cast<size_t>(std::max(*count_and_parts, 0)));
    if (next.ok() && std::ranges::equal(next->parts, parts)) {
      *device = shown_++;
      return Code::Success;
    }
  }
  const Code code = later->fuse_devices(device, count_and_parts);
  if (code == Code::Success) shown_ = INT_MAX;
  return code;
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
