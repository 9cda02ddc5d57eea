#include "compiler/algorithms/multilevel/fabric.h"

#include <algorithm>
#include <limits>
#include <numeric>
#include <span>

#include "schedule/nic_speed.h"

namespace theseus {
namespace {

// A dead or left-out lane is still used where a pair of hosts has no other.
constexpr double kMinLaneSpeed = 1e-3;
constexpr double kLeftOutCost = 1e6;
constexpr double kNoLaneCost = std::numeric_limits<double>::infinity();
// Between lanes that the busier host finds about equal, the other host decides.
constexpr double kTieBreak = 1.0 / 64;
// The connections of a NIC get equal parts of it, so they end together only if they carry equal loads. This weight
// spreads each pair of hosts over all lanes.
constexpr double kPairWeight = 0.5;
// In messages: what it is worth that a sum need not move to another rank of the host.
constexpr double kPreference = 0.5;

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
    std::map<std::vector<NicId>, size_t> index_of;
    for (const int rank : ranks) {
      host_of_[rank] = hosts();
      for (const NicId nic : nics_of(topology, rank)) slowest_ = std::min(slowest_, speed_of(nic, slow));
      const auto [group, fresh] = index_of.try_emplace(nics_of(topology, rank), host.groups.size());
      if (fresh) host.groups.emplace_back();
      host.groups[group->second].push_back(rank);
    }
    host.ranks = std::move(ranks);
    groups = std::min(groups, host.groups.size());
    hosts_.push_back(std::move(host));
  }
  own_lanes_ = static_cast<int>(groups) * rails_;
  lanes_ = own_lanes_ + topology.backup_rails;
  for (Host& host : hosts_) choose_nics(host, topology, slow);
  const double worst_loss = std::ranges::max_element(hosts_, {}, &Host::loss)->loss;
  for (Host& host : hosts_) add_lanes(host, worst_loss, slow);
}

void Fabric::choose_nics(Host& host, const Topology& topology, const std::map<NicId, int>& slow) const {
  // A host with more groups than others uses the surplus in place of slower ones.
  const auto speed_of_group = [&](const std::vector<int>& group) {
    double sum = 0;
    for (const NicId nic : nics_of(topology, group[0])) sum += speed_of(nic, slow);
    return sum;
  };
  const auto used = host.groups.begin() + own_lanes_ / rails_;
  for (auto surplus = used; surplus != host.groups.end(); ++surplus) {
    const auto slowest = std::ranges::min_element(host.groups.begin(), used, {}, speed_of_group);
    if (speed_of_group(*surplus) > speed_of_group(*slowest)) std::swap(*surplus, *slowest);
  }
  for (int lane = 0; lane < lanes_; ++lane) {
    host.nics.push_back(nic_of(topology, group_of(host, lane)[0], rail_of(lane)));
    if (lane < own_lanes_) host.loss += 1 - speed_of(host.nics.back(), slow);
  }
}

void Fabric::add_lanes(Host& host, double worst_loss, const std::map<NicId, int>& slow) {
  const std::span<const NicId> own = std::span(host.nics).first(own_lanes_);
  const auto uses = [&](NicId nic) { return static_cast<double>(std::ranges::count(own, nic)); };
  const auto backups = std::ranges::count_if(host.nics, [&](NicId nic) { return uses(nic) == 0; });
  std::vector<double> speeds;
  for (int lane = 0; lane < lanes_; ++lane) {
    const NicId nic = host.nics[lane];
    // Groups may have some NICs in common, which their lanes then share.
    const double backup_share = uses(nic) == 0 ? worst_loss / static_cast<double>(own_lanes_ + backups) : 0;
    speeds.push_back(speed_of(nic, slow) * (lane < own_lanes_ ? 1 / uses(nic) : backup_share));
  }
  const double total = std::reduce(speeds.begin(), speeds.end());
  for (int lane = 0; lane < lanes_; ++lane) {
    const double speed = speeds[lane];
    const bool left_out = is_dispensable(speed_of(host.nics[lane], slow), speed, total);
    if (lane < own_lanes_) {
      slowest_ = std::min(slowest_, speed);
      host.even &= host.loss == 0 && speed == speeds[0];
    }
    lane_.push_back({.speed = speed, .cost = speed == 0 ? kNoLaneCost : left_out ? kLeftOutCost : 1 / speed});
    if (!left_out && (lane < own_lanes_ || host.loss > 0)) host.capacity += speed;
  }
}

const std::vector<int>& Fabric::group_of(const Host& host, int lane) const {
  return host.groups[lane < own_lanes_ ? lane / rails_ : 0];
}

int Fabric::gateway(int host, int lane, int preferred) const {
  const std::vector<int>& group = group_of(hosts_[host], lane);
  return std::ranges::binary_search(group, preferred) ? preferred : group[rail_of(lane) % group.size()];
}

int Fabric::gateway_between(int first, int last, int lane) const {
  const std::vector<int>& group = group_of(hosts_[host_of(first)], lane);
  const std::span<const int> ranks(std::ranges::lower_bound(group, first), std::ranges::upper_bound(group, last));
  return ranks.empty() ? -1 : ranks[rail_of(lane) % ranks.size()];
}

float* Fabric::pair_costs(int from, int to) {
  std::vector<int>& places = hosts_[from].pairs;
  if (places.empty()) places.assign(hosts_.size(), -1);
  if (places[to] < 0) {
    places[to] = static_cast<int>(pair_costs_.size());
    pair_costs_.resize(pair_costs_.size() + lanes_);
  }
  return &pair_costs_[places[to]];
}

// List scheduling. A lane's backlog acts as its price, so that traffic between healthy hosts
// moves to the lanes that a host with a slow NIC cannot use.
template <class IsOpen>
int Fabric::book(int from, int to, bool reduced, IsOpen is_open) {
  ++messages_;
  float* const pair = pair_costs(from, to);
  if (takes_turns(from, to)) return (static_cast<int>(pair[0]++) + from + to) % own_lanes_;
  Lane* const source = &lane_[static_cast<size_t>(from) * lanes_];
  Lane* const target = &lane_[static_cast<size_t>(to) * lanes_];
  const size_t kind = reduced ? 1 : 0;
  const auto cost_of = [&](int lane) { return std::max(source[lane].cost, target[lane].cost); };
  int best = -1;
  double soonest = std::numeric_limits<double>::infinity();
  const int lanes = hosts_[from].loss + hosts_[to].loss > 0 ? lanes_ : own_lanes_;
  for (int lane = 0; lane < lanes; ++lane) {
    if (!is_open(lane)) continue;
    const double out = source[lane].out[kind] + source[lane].cost, in = target[lane].in[kind] + target[lane].cost;
    const double end = std::max(out, in) + kTieBreak * (out + in) + kPairWeight * (pair[lane] + cost_of(lane));
    if (best < 0 || end < soonest) {
      soonest = end;
      best = lane;
    }
  }
  source[best].out[kind] += source[best].cost;
  target[best].in[kind] += target[best].cost;
  pair[best] += static_cast<float>(cost_of(best));
  return best;
}

int Fabric::route(int from, int to, bool reduced) {
  return book(from, to, reduced, [](int) { return true; });
}

int Fabric::route(int from, int to, bool reduced, const std::vector<bool>& open) {
  return book(from, to, reduced, [&](int lane) { return open[lane]; });
}

int Fabric::route_across(int from, std::span<const int> gateways, int to, int target_lane) {
  ++messages_;
  Lane* const source = &lane_[static_cast<size_t>(from) * lanes_];
  const int first_of_group = target_lane < own_lanes_ ? target_lane - rail_of(target_lane) : 0;
  Lane* const target = &lane_[static_cast<size_t>(to) * lanes_ + first_of_group];  // by rail
  int best = -1;
  double soonest = std::numeric_limits<double>::infinity();
  for (int lane = 0; lane < own_lanes_; ++lane) {
    if (gateways[lane] < 0) continue;
    const double out = source[lane].out[1] + source[lane].cost;
    const double in = target[rail_of(lane)].in[1] + target[rail_of(lane)].cost;
    const double end = std::max(out, in) + kTieBreak * (out + in);
    if (best < 0 || end < soonest) {
      soonest = end;
      best = lane;
    }
  }
  source[best].out[1] += source[best].cost;
  target[rail_of(best)].in[1] += target[rail_of(best)].cost;
  return best;
}

// A sender with a slow NIC does not count, since it may take another lane.
int Fabric::lane_for_all(std::span<const int> senders, int host, std::span<const int> gateways, int preferred) const {
  const auto count = static_cast<double>(senders.size());
  int best = 0;
  double soonest = std::numeric_limits<double>::infinity();
  for (int lane = 0; lane < (has_slow_nic(host) ? lanes_ : own_lanes_); ++lane) {
    if (gateways[lane] < 0) continue;
    const Lane& target = lane_[static_cast<size_t>(host) * lanes_ + lane];
    const double in = target.in[1] + count * target.cost;
    double latest = in, mean_out = 0;
    for (const int sender : senders) {
      if (has_slow_nic(sender)) continue;
      const Lane& source = lane_[static_cast<size_t>(sender) * lanes_ + lane];
      latest = std::max(latest, source.out[1] + source.cost);
      mean_out += (source.out[1] + source.cost) / count;
    }
    const double end = latest + kTieBreak * (in + mean_out) - (gateways[lane] == preferred ? kPreference : 0);
    if (end < soonest) {
      soonest = end;
      best = lane;
    }
  }
  return best;
}

double Fabric::time_over_even_split() const {
  if (messages_ == 0) return 1;
  const double even = static_cast<double>(messages_) / hosts() / own_lanes_;
  double time = even;  // of the lanes that take turns, too
  for (const Lane& lane : lane_) {
    const double busier = std::max(lane.out[0] + lane.out[1], lane.in[0] + lane.in[1]);
    if (lane.speed > 0) time = std::max(time, busier / lane.cost / lane.speed);
  }
  return time * slowest_ / even;
}

}  // namespace theseus
