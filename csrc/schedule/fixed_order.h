// The one order of additions of THESEUS_DETERMINISTIC. It depends only on which ranks share a host.
//
//   1. Each host adds its ranks' values from left to right, in order of rank.
//   2. The hosts' sums are added from left to right, in the order of ranks_by_host(). More than kMaxHostsInOneSum hosts
//      form groups as in group_hosts(), and each level is added from left to right.
//
// So only one value for each host crosses the network, as in any bandwidth-optimal schedule, and any rank can do any
// of the sums, which leaves healing free to move them. a + b and b + a have the same bits, and a Fold rounds after
// every step as a chain of reductions does (kernels/reduce.h): the order is the shape of this tree and nothing else.
//
// Stored results depend on it, so it must not change.
#pragma once

#include <vector>

namespace theseus {

// As many as the linear program of healing plans for, whose schedules add all hosts at one rank.
inline constexpr int kMaxHostsInOneSum = 32;
inline constexpr int kMaxHostsInAGroup = 16;

struct HostGroup {
  int first = 0;  // the range of hosts
  int last = 0;
  int level = -1;             // -1: a single host; 0: a group of hosts; 1: a group of those
  std::vector<int> children;  // indices of groups, in the order of their hosts
};

// One group of up to `one_group` hosts. More form the fewest levels of groups that have at most kMaxHostsInAGroup
// members, in even parts. Children come before their parent, so the root is the last.
std::vector<HostGroup> group_hosts(int hosts, int one_group);

}  // namespace theseus
