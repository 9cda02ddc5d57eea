// The speeds of a job's NICs as its log has them, and the shares of traffic that follow from them.
//
// Everything is in integers, so that ranks with the same health compute the same shares.
#pragma once

#include <cstdint>
#include <map>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "context/log.h"
#include "schedule/topology.h"

namespace theseus {

// Attributes of the job's log, of equal length: the fraction of its speed that each NIC has left, and its NicId.
inline constexpr std::string_view kHealthAttribute = "nic_health";
inline constexpr std::string_view kNicIdsAttribute = "nic_ids";

class NicHealth {
 public:
  static constexpr uint64_t kFullSpeed = 1000;

  NicHealth() = default;
  // The values of the two attributes. An element without a valid id says nothing.
  NicHealth(std::span<const double> health, std::span<const double> ids);

  // From 1 to kFullSpeed: a dead NIC still has a share where there is no other.
  uint64_t speed_of(NicId nic) const;
  bool operator==(const NicHealth&) const = default;

 private:
  std::map<NicId, uint64_t> slow_;
};

NicHealth installed_health(const Snapshot& context);
// The bytes per second that the agents have seen a healthy NIC reach; 0: unknown.
uint64_t installed_nic_rate(const Snapshot& context);

// is_dispensable() of a speed in units of NicHealth::kFullSpeed.
bool is_left_out(uint64_t speed, uint64_t part, uint64_t total);

// By rail: the weight that a transfer between ranks of two hosts gives it. That is the speed of its slower end, or 0
// where it is dispensable.
std::vector<uint64_t> rail_weights(const Topology& topology, const NicHealth& health, int from, int to);
// Weights for the backup rails too. These are other ranks' own NICs, so they take only what slow rails cannot carry.
std::vector<uint64_t> rail_weights_with_backups(const Topology& topology, const NicHealth& health, int from, int to);

// The cables that plans should leave out, as the arguments of the algorithm `cables`. The others connect all hosts.
std::string slow_cables(const Topology& topology, const NicHealth& health);

// Splits `total` in proportion to `weights`, whose sum is above 0. The parts add up to `total`.
std::vector<uint64_t> apportion(uint64_t total, std::span<const uint64_t> weights);

}  // namespace theseus
