// For each chunk, a tree over hosts along which it is reduced or distributed.
//
// Hosts form groups of at most kMaxFanOut, groups form groups of groups, and so on. In each group one member leads for
// the chunk and exchanges directly with the others. Up to kMaxFanOut hosts the tree is a star. Leaders change from
// chunk to chunk, so all hosts carry the same load, and a host has at most kMaxFanOut - 1 peers in its own group.
#pragma once

#include <vector>

#include "compiler/algorithms/multilevel/fabric.h"

namespace theseus {

class HostTree {
 public:
  static constexpr int kMaxFanOut = 16;
  struct Edge {
    int parent;
    int child;
    int level;     // 0: inside the smallest groups
    int position;  // of the child in its group, counted from the parent; 1 to kMaxFanOut - 1
  };
  // What leading costs a host, which decides how often a host with slow NICs leads.
  enum class Load { BothWays, OneWay };

  HostTree(const Fabric& fabric, std::vector<int> hosts, Load load);

  int levels() const { return levels_; }
  // The next chunk's tree, with leaders chosen by capacity. Returns its root.
  int next();
  // A tree with a given root, the `index`-th of the hosts. `turn` numbers the root's chunks.
  void rooted_at(int index, int turn);
  // Of the last tree; the edges of a subtree come before the edge above it.
  const std::vector<Edge>& edges() const { return edges_; }

 private:
  struct Node {
    int first = 0;  // the range of hosts_
    int last = 0;
    int level = -1;  // -1: a single host
    std::vector<int> children;
  };
  int add_node(int first, int last, int level);
  void set_shares(const Node& group, Load load);
  int balance(const Node& node);
  int pick_by_share(const Node& group);
  int mirror(const Node& node, const std::vector<int>& digits, int turn);
  void connect(const Node& node, const int* leaders, int chosen);

  const Fabric& fabric_;
  const std::vector<int> hosts_;
  int levels_ = 1;
  std::vector<Node> nodes_;  // the root is the last
  // By index into hosts_.
  std::vector<double> share_;  // of the chunks that it leads its smallest group for
  std::vector<double> credit_;
  std::vector<int> upper_roles_;  // how often it has led above level 0
  std::vector<Edge> edges_;
};

}  // namespace theseus
