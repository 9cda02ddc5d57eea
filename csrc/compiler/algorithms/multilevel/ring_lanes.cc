#include "compiler/algorithms/multilevel/ring_lanes.h"

#include <algorithm>
#include <map>
#include <numeric>
#include <set>
#include <tuple>

#include "compiler/algorithms/spread.h"

namespace theseus {

RingLanes::RingLanes(const Fabric& fabric, int ticks) : fabric_(fabric), ticks_(ticks), detours_(fabric.hosts()) {
  choose_homes();
  for (int host = 0; host < fabric.hosts() && ticks > 0; ++host) route(host);
}

std::optional<RingLanes> RingLanes::without_slow_lanes(const Fabric& fabric, int ticks) {
  std::optional<RingLanes> lanes(std::in_place, fabric, ticks);
  std::vector<double> cost(fabric.lanes());
  for (int host = 0; host < fabric.hosts(); ++host) {
    for (int lane = 0; lane < fabric.lanes(); ++lane) cost[lane] = std::max(cost[lane], fabric.cost(host, lane));
  }
  const auto is_relayed = [&](int lane) { return lanes->gateway(0, lane, 0) != lanes->rank_of(0, 0); };
  if (std::ranges::none_of(lanes->home_, is_relayed)) return std::nullopt;
  const double least = std::ranges::min(cost), all = lanes->columns();
  std::vector<double> busy(cost.size());
  for (int column = lanes->columns() - 1; column >= 0; --column) {
    const int lane = lanes->home_[column];
    if (cost[lane] == least) {
      busy[lane] += least;
      continue;
    }
    lanes->home_.erase(lanes->home_.begin() + column);
    lanes->local_rank_.erase(lanes->local_rank_.begin() + column);
  }
  if (lanes->home_.empty()) return std::nullopt;
  for (std::vector<int16_t>& detours : lanes->detours_) detours.clear();
  lanes->lacks_columns_ = true;
  lanes->time_ = std::ranges::max(busy) * all / lanes->columns();
  return lanes;
}

void RingLanes::choose_homes() {
  std::vector<int> lanes(fabric_.lanes()), uses(fabric_.lanes());
  std::iota(lanes.begin(), lanes.end(), 0);
  const auto ranks = static_cast<int>(fabric_.ranks_of(0).size());
  const int of_a_rank = fabric_.hosts() == 1 ? 1 : pieces_per_rank(ranks, fabric_.lanes());
  for (int column = 0; column < of_a_rank * ranks; ++column) {
    local_rank_.push_back(column / of_a_rank);
    const auto is_relayed = [&](int lane) { return gateway(0, lane, column) != rank_of(0, column); };
    home_.push_back(std::ranges::min(lanes, {}, [&](int lane) { return std::pair(is_relayed(lane), uses[lane]); }));
    ++uses[home_.back()];
  }
}

// List scheduling. A message leaves its home lane only if another would have ended a whole message sooner, because a
// detour costs steps inside both hosts.
void RingLanes::route(int host) {
  const bool is_healthy = !fabric_.has_slow_nic(host) && !fabric_.has_slow_nic(next_of(host));
  std::vector<double> cost, busy(is_healthy ? fabric_.lanes() : fabric_.lanes_with_backups());
  cost.reserve(busy.size());
  for (int lane = 0; lane < std::ssize(busy); ++lane) {
    cost.push_back(std::max(fabric_.cost(host, lane), fabric_.cost(next_of(host), lane)));
  }
  for (const int lane : home_) busy[lane] += cost[lane];
  time_at_home_ = std::max(time_at_home_, std::ranges::max(busy));
  if (is_healthy) {
    time_ = std::max(time_, std::ranges::max(busy));
    return;
  }
  std::ranges::fill(busy, 0);
  std::vector<int> lanes(busy.size()), fastest_first(home_.size());
  std::iota(lanes.begin(), lanes.end(), 0);
  std::iota(fastest_first.begin(), fastest_first.end(), 0);
  std::ranges::stable_sort(fastest_first, {}, [&](int column) { return cost[home_[column]]; });
  const auto end_on = [&](int lane) { return busy[lane] + cost[lane]; };
  const double least_cost = std::ranges::min(cost);
  detours_[host].resize(static_cast<size_t>(ticks_) * home_.size());
  for (size_t first = 0; first < detours_[host].size(); first += home_.size()) {
    for (const int column : fastest_first) {
      const int home = home_[column], best = std::ranges::min(lanes, {}, end_on);
      const int lane = end_on(home) <= end_on(best) + (cost[home] == least_cost ? least_cost : 0) ? home : best;
      busy[lane] += cost[lane];
      detours_[host][first + column] = static_cast<int16_t>(lane);
    }
  }
  time_ = std::max(time_, std::ranges::max(busy) / ticks_);
}

bool RingLanes::has_relays(int column) const {
  for (int host = 0; host < fabric_.hosts() && ticks_ > 0; ++host) {
    for (int tick = 0; tick < (detours_[host].empty() ? 1 : ticks_); ++tick) {
      for (const int end : {host, next_of(host)}) {
        if (gateway(end, lane(host, tick, column), column) != rank_of(end, column)) return true;
      }
    }
  }
  return false;
}

int RingLanes::most_connections() const {
  std::map<int, int> by_rank{{0, 0}};
  for (int host = 0; host < fabric_.hosts() && ticks_ > 0; ++host) {
    std::set<std::tuple<int, int, int>> connections;
    for (int tick = 0; tick < (detours_[host].empty() ? 1 : ticks_); ++tick) {
      for (int column = 0; column < columns(); ++column) {
        const int taken = lane(host, tick, column);
        connections.emplace(gateway(host, taken, column), gateway(next_of(host), taken, column), taken);
      }
    }
    for (const auto& [from, to, taken] : connections) {
      ++by_rank[from];
      ++by_rank[to];
    }
  }
  return std::ranges::max_element(by_rank, {}, [](const auto& each) { return each.second; })->second;
}

}  // namespace theseus
