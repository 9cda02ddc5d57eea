#include "schedule/fixed_order.h"

#include <cstdint>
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

}  // namespace

std::vector<HostGroup> group_hosts(int hosts, int one_group) {
  int levels = 1;
  while (hosts > one_group && fan_out_for(hosts, levels) > kMaxHostsInAGroup) ++levels;
  std::vector<HostGroup> groups;
  add_group(groups, 0, hosts, levels - 1);
  return groups;
}

}  // namespace theseus
