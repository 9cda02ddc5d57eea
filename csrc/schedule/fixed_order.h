// The two orders of additions of THESEUS_DETERMINISTIC.
//
// FixedOrder::ByHost depends only on which ranks share a host:
//   1. Each host adds its ranks' values from left to right, in order of rank.
//   2. The hosts' sums are added from left to right, in the order of ranks_by_host(). More than kMaxHostsInOneSum hosts
//      form groups as in group_hosts(), and each level is added from left to right.
//
// FixedOrder::Tree depends only on the number of ranks: ranks 2i and 2i + 1 are added, then those sums in the same way,
// and so on; a last one without a partner moves up as it is. Its subtrees are the ranks [i * 2^k, (i + 1) * 2^k).
//
// In both, one value for each of the local_sums() crosses the network. Where a host has only one, that is as in any
// bandwidth-optimal schedule. Any rank can do any of the sums, which leaves healing free to move them. a + b and b + a
// have the same bits, and a Fold rounds after every step as a chain of reductions does (kernels/reduce.h): an order is
// the shape of its tree and nothing else.
//
// Stored results depend on the orders, so they must not change.
#pragma once

#include <cstddef>
#include <span>
#include <string_view>
#include <vector>

#include "schedule/topology.h"

namespace theseus {

// `setting`: the value of THESEUS_DETERMINISTIC.
FixedOrder fixed_order_of(std::string_view setting);
// For messages: "THESEUS_DETERMINISTIC", or "THESEUS_DETERMINISTIC=tree".
const char* name_of(FixedOrder order);

// The largest sets of ranks that the order adds up inside one host, by their lowest rank: the hosts, or for the tree
// its largest subtrees that lie on one host.
std::vector<std::vector<int>> local_sums(FixedOrder order, const std::vector<int>& host_of_rank);

// How many of two or more subtrees are on the left of the addition that joins them all. `lowest`: their lowest ranks,
// in rising order.
size_t left_in_tree(std::span<const int> lowest);

// As many as the linear program of healing plans for, whose schedules add all hosts at one rank.
inline constexpr int kMaxHostsInOneSum = 32;
inline constexpr int kMaxHostsInAGroup = 16;

struct HostGroup {
  int first = 0;  // the range of hosts, or of local sums
  int last = 0;
  int level = -1;             // -1: a single host; 0: a group of hosts; 1: a group of those
  std::vector<int> children;  // indices of groups, in the order of their hosts
};

// One group of up to `one_group` hosts. More form the fewest levels of groups that have at most kMaxHostsInAGroup
// members, in even parts. Children come before their parent, so the root is the last.
std::vector<HostGroup> group_hosts(int hosts, int one_group);

// Likewise, groups of the order's local_sums(), each of which is a part of the order.
std::vector<HostGroup> group_sums(FixedOrder order, const std::vector<std::vector<int>>& sums);

}  // namespace theseus
