#include "schedule/fixed_order.h"

#include <algorithm>
#include <bit>
#include <cstdint>
#include <numeric>
#include <utility>

namespace theseus {
namespace {

// The smallest fan-out with which `levels` levels hold `hosts`.
int fan_out_for(int hosts, int levels) {
  for (int fan_out = 1;; ++fan_out) {
    int64_t reach = 1;
    for (int level = 0; level < levels; ++level) reach *= fan_out;
    if (reach >= hosts) return fan_out;
  }
}

// The smallest groups are as large as they can be: there a slow host can pass most of its work to the others.
int add_group(std::vector<HostGroup>& groups, int first, int last, int level) {
  HostGroup group{first, last, level, {}};
  const int count = last - first;
  const int parts = level <= 0 ? count : fan_out_for((count + kMaxHostsInAGroup - 1) / kMaxHostsInAGroup, level);
  for (int part = 0; level >= 0 && part < parts; ++part) {
    const int begin = first + count * part / parts, end = first + count * (part + 1) / parts;
    group.children.push_back(add_group(groups, begin, end, level - 1));
  }
  groups.push_back(std::move(group));
  return static_cast<int>(groups.size()) - 1;
}

// Cuts subtrees with these lowest ranks into the longest runs that are subtrees too, and for which `fits(first, last)`.
// Appends the end of each run.
template <class Fits>
void cut_tree(std::span<const int> lowest, size_t first, size_t last, const Fits& fits, std::vector<size_t>& ends) {
  if (last - first == 1 || fits(first, last)) return ends.push_back(last);
  const size_t middle = first + left_in_tree(lowest.subspan(first, last - first));
  cut_tree(lowest, first, middle, fits, ends);
  cut_tree(lowest, middle, last, fits, ends);
}

std::vector<HostGroup> group_subtrees(const std::vector<std::vector<int>>& sums) {
  std::vector<HostGroup> groups;
  for (int sum = 0; std::cmp_less(sum, sums.size()); ++sum) groups.push_back({sum, sum + 1, -1, {}});
  const auto fits = [](size_t first, size_t last) { return last - first <= kMaxHostsInAGroup; };
  for (size_t below = 0; groups.size() - below > 1;) {  // the groups from `below` on have no parent yet
    std::vector<int> lowest;
    for (size_t each = below; each < groups.size(); ++each) lowest.push_back(sums[groups[each].first][0]);
    std::vector<size_t> ends;
    cut_tree(lowest, 0, lowest.size(), fits, ends);
    const size_t base = below;
    for (const size_t end : ends) {
      HostGroup group{groups[below].first, groups[base + end - 1].last, groups[below].level + 1, {}};
      for (; below < base + end; ++below) group.children.push_back(static_cast<int>(below));
      groups.push_back(std::move(group));
    }
  }
  return groups;
}

}  // namespace

FixedOrder fixed_order_of(std::string_view setting) {
  if (setting == "tree") return FixedOrder::Tree;
  return setting == "1" ? FixedOrder::ByHost : FixedOrder::None;
}

const char* name_of(FixedOrder order) {
  return order == FixedOrder::Tree ? "THESEUS_DETERMINISTIC=tree" : "THESEUS_DETERMINISTIC";
}

std::vector<std::vector<int>> local_sums(FixedOrder order, const std::vector<int>& host_of_rank) {
  if (order != FixedOrder::Tree || host_of_rank.empty()) return ranks_by_host({host_of_rank});
  std::vector<int> ranks(host_of_rank.size());
  std::iota(ranks.begin(), ranks.end(), 0);
  const auto on_one_host = [&](size_t first, size_t last) {
    const auto hosts = std::span(host_of_rank).subspan(first, last - first);
    return std::ranges::all_of(hosts, [&](int host) { return host == hosts[0]; });
  };
  std::vector<size_t> ends;
  cut_tree(ranks, 0, ranks.size(), on_one_host, ends);
  std::vector<std::vector<int>> sums;
  sums.reserve(ends.size());
  size_t first = 0;
  for (const size_t end : ends) sums.emplace_back(ranks.data() + std::exchange(first, end), ranks.data() + end);
  return sums;
}

// The highest bit in which they differ tells the two sides apart.
size_t left_in_tree(std::span<const int> lowest) {
  const unsigned bit = std::bit_floor(static_cast<unsigned>(lowest.front() ^ lowest.back()));
  const auto is_left = [bit](int rank) { return (static_cast<unsigned>(rank) & bit) == 0; };
  // A faulty algorithm may add a rank twice; the verifier then says so.
  return bit == 0 ? 1 : static_cast<size_t>(std::ranges::partition_point(lowest, is_left) - lowest.begin());
}

std::vector<HostGroup> group_hosts(int hosts, int one_group) {
  int levels = 1;
  while (hosts > one_group && fan_out_for(hosts, levels) > kMaxHostsInAGroup) ++levels;
  std::vector<HostGroup> groups;
  add_group(groups, 0, hosts, levels - 1);
  return groups;
}

std::vector<HostGroup> group_sums(FixedOrder order, const std::vector<std::vector<int>>& sums) {
  const auto count = static_cast<int>(sums.size());
  if (order == FixedOrder::Tree && count > kMaxHostsInOneSum) return group_subtrees(sums);
  return group_hosts(count, kMaxHostsInOneSum);
}

}  // namespace theseus
