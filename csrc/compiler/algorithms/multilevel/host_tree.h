// For each chunk, a tree over hosts along which it is reduced or distributed.
//
// Hosts form groups of at most kMaxFanOut, groups form groups of groups, and so on. In each group one member leads for
// the chunk and exchanges directly with the others. Up to kMaxFanOut hosts the tree is a star. Leaders change from
// chunk to chunk, so all hosts carry the same load, and a host has at most kMaxFanOut - 1 peers in its own group.
// For sums in a fixed order, the groups are those of that order, which has a larger star, and the "hosts" are its local
// sums (local_sums.h).
#pragma once

#include <vector>

#include "schedule/fixed_order.h"

namespace theseus {

class HostTree {
 public:
  static constexpr int kMaxFanOut = kMaxHostsInAGroup;
  struct Edge {
    int parent;
    int child;
    int level;     // 0: inside the smallest groups
    int position;  // of the child in its group, counted from the parent and from 1
  };
  // What leading costs a host, which decides how often a host with slow NICs leads.
  enum class Load { BothWays, OneWay };

  struct Host {
    int id;               // its name in edges
    double capacity;      // Fabric::capacity()
    double weight = 1;    // LocalSums::weight()
    bool spared = false;  // it never leads in next(), unless all of its group are spared
  };

  // `groups`: over indices into `hosts`.
  HostTree(std::vector<Host> hosts, std::vector<HostGroup> groups, Load load);

  int levels() const { return nodes_.back().level + 1; }
  // The next chunk's tree, with leaders chosen by capacity. Returns its root.
  int next();
  // A tree with a given root, the `index`-th of the hosts. `turn` numbers the root's chunks.
  void rooted_at(int index, int turn);
  // Of the last tree; the edges of a subtree come before the edge above it, and those of a group together.
  const std::vector<Edge>& edges() const { return edges_; }

 private:
  using Node = HostGroup;
  void set_shares(const Node& group, Load load);
  int balance(const Node& node);
  int pick_by_share(const Node& group);
  int mirror(const Node& node, const std::vector<int>& digits, int turn);
  void connect(const Node& node, const int* leaders, int chosen);

  const std::vector<Host> hosts_;
  const std::vector<Node> nodes_;  // over indices into hosts_
  // By index into hosts_.
  std::vector<double> share_;  // of the chunks that it leads its smallest group for
  std::vector<double> credit_;
  std::vector<int> upper_roles_;  // how often it has led above level 0
  std::vector<Edge> edges_;
};

}  // namespace theseus
