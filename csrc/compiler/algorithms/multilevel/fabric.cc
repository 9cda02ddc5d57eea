#include "compiler/algorithms/multilevel/fabric.h"

#include <algorithm>
#include <limits>

namespace theseus {
namespace {

// A weak NIC is left out, as its last message would end long after all others and its speed may be overestimated;
// unless it has a large part of what its host has left.
constexpr double kWeakSpeed = 0.2;
constexpr double kDispensablePart = 0.12;
// A dead or left-out lane is still used where a pair of hosts has no other.
constexpr double kMinLaneSpeed = 1e-3;
constexpr double kLeftOutCost = 1e6;
// Between lanes that the busier host finds about equal, the other host decides.
constexpr double kTieBreak = 1.0 / 64;

std::vector<NicId> nics_of(const Topology& topology, int rank) {
  std::vector<NicId> nics;
  nics.reserve(topology.rails);
  for (int rail = 0; rail < topology.rails; ++rail) nics.push_back(nic_of(topology, rank, rail));
  return nics;
}

double speed_of(NicId nic, const std::map<NicId, int>& slow) {
  const auto found = slow.find(nic);
  return found == slow.end() ? 1 : std::max(found->second / 100.0, kMinLaneSpeed);
}

}  // namespace

Fabric::Fabric(const Topology& topology, const std::map<NicId, int>& slow)
    : rails_(topology.rails), host_of_(topology.host_of_rank.size()) {
  size_t groups = std::numeric_limits<size_t>::max();
  for (std::vector<int>& ranks : ranks_by_host(topology)) {
    Host host;
    std::map<std::vector<NicId>, size_t> group_of;
    for (const int rank : ranks) {
      host_of_[rank] = hosts();
      for (const NicId nic : nics_of(topology, rank)) slowest_ = std::min(slowest_, speed_of(nic, slow));
      const auto [group, fresh] = group_of.try_emplace(nics_of(topology, rank), host.groups.size());
      if (fresh) host.groups.emplace_back();
      host.groups[group->second].push_back(rank);
    }
    host.ranks = std::move(ranks);
    groups = std::min(groups, host.groups.size());
    hosts_.push_back(std::move(host));
  }
  lanes_ = static_cast<int>(groups) * rails_;
  for (Host& host : hosts_) add_lanes(host, topology, slow);
}

void Fabric::add_lanes(Host& host, const Topology& topology, const std::map<NicId, int>& slow) {
  // A host with more groups than others uses the surplus in place of slower ones.
  const auto speed_of_group = [&](const std::vector<int>& group) {
    double sum = 0;
    for (const NicId nic : nics_of(topology, group[0])) sum += speed_of(nic, slow);
    return sum;
  };
  const auto used = host.groups.begin() + lanes_ / rails_;
  for (auto surplus = used; surplus != host.groups.end(); ++surplus) {
    const auto slowest = std::ranges::min_element(host.groups.begin(), used, {}, speed_of_group);
    if (speed_of_group(*surplus) > speed_of_group(*slowest)) std::swap(*surplus, *slowest);
  }
  std::vector<NicId> nics;
  nics.reserve(lanes_);
  for (int lane = 0; lane < lanes_; ++lane)
    nics.push_back(nic_of(topology, host.groups[lane / rails_][0], lane % rails_));
  // Groups may have some NICs in common, which their lanes then share.
  const auto share_of = [&](NicId nic) {
    return speed_of(nic, slow) / static_cast<double>(std::ranges::count(nics, nic));
  };
  double total = 0;
  for (const NicId nic : nics) total += share_of(nic);
  for (const NicId nic : nics) {
    const double speed = share_of(nic);
    const bool left_out = speed_of(nic, slow) < kWeakSpeed && speed < kDispensablePart * (total - speed);
    slowest_ = std::min(slowest_, speed);
    lane_.push_back({.speed = speed, .cost = left_out ? kLeftOutCost : 1 / speed});
    if (!left_out) host.capacity += speed;
  }
}

int Fabric::gateway(int host, int lane, int preferred) const {
  const std::vector<int>& group = hosts_[host].groups[lane / rails_];
  return std::ranges::binary_search(group, preferred) ? preferred : group[lane % rails_ % group.size()];
}

// List scheduling. A lane's backlog acts as its price, so that traffic between healthy hosts
// moves to the lanes that a host with a slow NIC cannot use.
int Fabric::route(int from, int to) {
  Lane* const source = &lane_[static_cast<size_t>(from) * lanes_];
  Lane* const target = &lane_[static_cast<size_t>(to) * lanes_];
  int best = 0;
  double soonest = std::numeric_limits<double>::infinity();
  for (int lane = 0; lane < lanes_; ++lane) {
    const double out = source[lane].out + source[lane].cost, in = target[lane].in + target[lane].cost;
    const double end = std::max(out, in) + kTieBreak * (out + in);
    if (end < soonest) {
      soonest = end;
      best = lane;
    }
  }
  source[best].out += source[best].cost;
  target[best].in += target[best].cost;
  ++messages_;
  return best;
}

double Fabric::time_over_even_split() const {
  double time = 0;
  for (const Lane& lane : lane_) time = std::max(time, std::max(lane.out, lane.in) / lane.cost / lane.speed);
  return messages_ == 0 ? 1 : time * slowest_ * static_cast<double>(lane_.size()) / static_cast<double>(messages_);
}

}  // namespace theseus
