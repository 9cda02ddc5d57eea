#include "compiler/algorithms/multilevel/host_tree.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <span>

namespace theseus {

HostTree::HostTree(std::vector<Host> hosts, std::vector<HostGroup> groups, Load load)
    : hosts_(std::move(hosts)),
      nodes_(std::move(groups)),
      share_(hosts_.size()),
      credit_(hosts_.size()),
      upper_roles_(hosts_.size()) {
  for (const Node& node : nodes_) {
    if (node.level == 0) set_shares(node, load);
  }
}

// In an AllReduce a host with the share w moves 1 + slope * w times the data each way. The shares are those with which
// all hosts of the group end at the same time T, as far as a share of 0 allows: w = (T * capacity - 1) / slope.
void HostTree::set_shares(const Node& group, Load load) {
  const auto members = std::span(hosts_).subspan(group.first, group.last - group.first);
  const bool can_spare = !std::ranges::all_of(members, &Host::spared);
  double weights = 0;
  for (const Host& host : members) weights += host.weight;
  const double count = std::max(1.0, std::round(weights));  // of whole hosts
  const double slope = levels() == 1 ? count - 2 : count;
  const auto share_at = [&](double time, int index) {
    const Host& host = hosts_[index];
    if (host.spared && can_spare) return 0.0;
    if (load == Load::OneWay) return host.weight * host.capacity;
    return host.weight * (slope <= 0 ? 1 : std::max(0.0, (time * host.capacity - 1) / slope));
  };
  const auto total_at = [&](double time) {
    double total = 0;
    for (int index = group.first; index < group.last; ++index) total += share_at(time, index);
    return total;
  };
  double low = 0, high = 1;
  while (total_at(high) < 1 && load == Load::BothWays) high *= 2;
  for (int round = 0; round < 50; ++round) (total_at((low + high) / 2) < 1 ? low : high) = (low + high) / 2;
  const double total = total_at(high);
  for (int index = group.first; index < group.last; ++index) share_[index] = share_at(high, index) / total;
}

int HostTree::next() {
  edges_.clear();
  return hosts_[balance(nodes_.back())].id;
}

// Smooth weighted round robin: each host's turns are spread evenly over time.
int HostTree::pick_by_share(const Node& group) {
  int chosen = group.first;
  for (int index = group.first; index < group.last; ++index) {
    credit_[index] += share_[index];
    if (credit_[index] > credit_[chosen]) chosen = index;
  }
  credit_[chosen] -= 1;
  return chosen - group.first;
}

// Returns the index of the node's leader.
int HostTree::balance(const Node& node) {
  std::array<int, kMaxHostsInOneSum> leaders{};
  const auto count = static_cast<int>(node.children.size());
  for (int child = 0; child < count; ++child) {
    leaders[child] = node.level == 0 ? node.first + child : balance(nodes_[node.children[child]]);
  }
  const auto burden = [this](int index) { return (upper_roles_[index] + 1) / hosts_[index].capacity; };
  const auto least_burdened = [&] {
    return static_cast<int>(std::ranges::min_element(leaders.begin(), leaders.begin() + count, {}, burden) -
                            leaders.begin());
  };
  const int chosen = node.level == 0 ? pick_by_share(node) : least_burdened();
  if (node.level > 0) ++upper_roles_[leaders[chosen]];
  connect(node, leaders.data(), chosen);
  return leaders[chosen];
}

void HostTree::rooted_at(int index, int turn) {
  std::vector<int> digits(levels());  // by level: the child that holds the root
  for (const Node* node = &nodes_.back(); node->level >= 0;) {
    int child = 0;
    while (nodes_[node->children[child]].last <= index) ++child;
    digits[node->level] = child;
    node = &nodes_[node->children[child]];
  }
  edges_.clear();
  mirror(nodes_.back(), digits, turn);
}

// Each group is led by the host at the root's position, so the root has the same few peers for all its chunks. In a
// group that is too small for that, the hosts take turns.
int HostTree::mirror(const Node& node, const std::vector<int>& digits, int turn) {
  std::array<int, kMaxHostsInOneSum> leaders{};
  const auto count = static_cast<int>(node.children.size());
  for (int child = 0; child < count; ++child) {
    leaders[child] = node.level == 0 ? node.first + child : mirror(nodes_[node.children[child]], digits, turn);
  }
  const int chosen = digits[node.level] < count ? digits[node.level] : turn % std::max(count, 1);
  connect(node, leaders.data(), chosen);
  return leaders[chosen];
}

void HostTree::connect(const Node& node, const int* leaders, int chosen) {
  const auto count = static_cast<int>(node.children.size());
  for (int position = 1; position < count; ++position) {
    const int child = chosen + position < count ? chosen + position : chosen + position - count;
    edges_.push_back({hosts_[leaders[chosen]].id, hosts_[leaders[child]].id, node.level, position});
  }
}

}  // namespace theseus
