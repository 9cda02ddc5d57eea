#include "select/balance/nic_health.h"

#include <algorithm>
#include <numeric>

#include "schedule/nic_speed.h"

namespace theseus {
namespace {

constexpr double kLargestNicId = 0x1p53;

// Of the first `rails` rails: the speed of the slower end, or 0 where it is dispensable.
std::vector<uint64_t> useful_speeds(const Topology& topology, const NicHealth& health, int from, int to, int rails) {
  std::vector<uint64_t> speeds;
  speeds.reserve(static_cast<size_t>(rails));
  for (int rail = 0; rail < rails; ++rail) {
    speeds.push_back(
        std::min(health.speed_of(nic_of(topology, from, rail)), health.speed_of(nic_of(topology, to, rail))));
  }
  const uint64_t total = std::accumulate(speeds.begin(), speeds.end(), uint64_t{0});
  const uint64_t fastest = std::ranges::max(speeds);
  for (uint64_t& speed : speeds) {
    if (speed < fastest && is_left_out(speed, speed, total)) speed = 0;
  }
  return speeds;
}

std::span<const double> attribute_values(const Snapshot& context, std::string_view name) {
  for (const Attribute& attribute : context.attributes) {
    if (attribute.definition.name == name) return attribute.values;
  }
  return {};
}

}  // namespace

NicHealth::NicHealth(std::span<const double> health, std::span<const double> ids) {
  for (size_t i = 0; i < std::min(health.size(), ids.size()); ++i) {
    if (!(health[i] < 1 && ids[i] >= 0 && ids[i] <= kLargestNicId)) continue;
    const double speed = std::max(health[i] * static_cast<double>(kFullSpeed), 1.0);
    slow_[static_cast<NicId>(ids[i])] = static_cast<uint64_t>(speed);
  }
}

uint64_t NicHealth::speed_of(NicId nic) const {
  const auto found = slow_.find(nic);
  return found == slow_.end() ? kFullSpeed : found->second;
}

NicHealth installed_health(const Snapshot& context) {
  return {attribute_values(context, kHealthAttribute), attribute_values(context, kNicIdsAttribute)};
}

uint64_t installed_nic_rate(const Snapshot& context) {
  constexpr double kFastest = 1e15;
  const std::span<const double> values = attribute_values(context, "nic_capacity");
  return !values.empty() && values[0] > 0 && values[0] < kFastest ? static_cast<uint64_t>(values[0]) : 0;
}

bool is_left_out(uint64_t speed, uint64_t part, uint64_t total) {
  return is_dispensable(static_cast<double>(speed) / NicHealth::kFullSpeed, static_cast<double>(part),
                        static_cast<double>(total));
}

std::vector<uint64_t> rail_weights(const Topology& topology, const NicHealth& health, int from, int to) {
  return useful_speeds(topology, health, from, to, topology.rails);
}

// If all ranks of a host send alike, these weights make all its NICs end together.
std::vector<uint64_t> rail_weights_with_backups(const Topology& topology, const NicHealth& health, int from, int to) {
  std::vector<uint64_t> weights = useful_speeds(topology, health, from, to, topology.all_rails());
  const auto own = static_cast<size_t>(topology.rails);
  uint64_t missing = 0;
  for (size_t rail = 0; rail < own; ++rail) missing += NicHealth::kFullSpeed - weights[rail];
  for (size_t rail = 0; rail < weights.size(); ++rail) {
    weights[rail] *= rail < own ? weights.size() * NicHealth::kFullSpeed : missing;
  }
  return weights;
}

// A ring runs at the speed of its slowest cable. Without that cable, AllReduce takes 1.5 times as long on a healthy
// triangle, and less than that on larger rings.
std::string slow_cables(const Topology& topology, const NicHealth& health) {
  if (topology.cables.empty()) return "";
  std::vector<std::pair<uint64_t, size_t>> by_speed;
  by_speed.reserve(topology.cables.size());
  for (const Cable& cable : topology.cables)
    by_speed.emplace_back(std::min(health.speed_of(cable.nics[0]), health.speed_of(cable.nics[1])), by_speed.size());
  std::ranges::sort(by_speed);
  const int hosts = std::ranges::max(topology.host_of_rank) + 1;
  std::vector<Cable> kept = topology.cables;
  std::string left_out;
  for (const auto& [speed, cable] : by_speed) {
    if (3 * speed >= 2 * by_speed.back().first) break;
    kept[cable] = {};
    if (connects_all(kept, hosts)) {
      left_out += (left_out.empty() ? "" : ",") + std::to_string(cable);
    } else {
      kept[cable] = topology.cables[cable];
    }
  }
  return left_out;
}

std::vector<uint64_t> apportion(uint64_t total, std::span<const uint64_t> weights) {
  const uint64_t all = std::max(std::accumulate(weights.begin(), weights.end(), uint64_t{0}), uint64_t{1});
  std::vector<uint64_t> parts;
  parts.reserve(weights.size());
  uint64_t weight_so_far = 0;
  uint64_t given = 0;
  for (const uint64_t weight : weights) {
    weight_so_far += weight;
    const auto end = static_cast<uint64_t>(__uint128_t{total} * weight_so_far / all);
    parts.push_back(end - given);
    given = end;
  }
  return parts;
}

}  // namespace theseus
