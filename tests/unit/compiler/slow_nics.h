// Clusters with slow NICs, for the tests of multilevel.
#pragma once

#include <algorithm>
#include <map>
#include <numeric>
#include <sstream>
#include <string>

#include "schedule/algorithm.h"
#include "schedule/topology.h"

namespace theseus::slow_nics {

using Slow = std::map<NicId, int>;

// Rank r has the NIC r to itself.
inline Topology own_nics(int hosts, int ranks_per_host) {
  Topology topology = uniform_hosts(hosts, ranks_per_host, 1);
  topology.nics.resize(topology.host_of_rank.size());
  std::iota(topology.nics.begin(), topology.nics.end(), 0);
  return topology;
}

inline std::string name_for(int chunks, const Slow& slow = {}) {
  std::ostringstream name;
  name << "multilevel:chunks=" << chunks << ";slow=";
  for (const auto& [nic, percent] : slow) name << std::hex << nic << ":" << std::dec << percent << ",";
  return name.str();
}

// The time of the busiest NIC, in messages at full speed.
inline double time_of(const Algorithm& algorithm, const Topology& topology, const Slow& slow) {
  std::map<std::pair<NicId, bool>, double> messages;
  for (const Transfer& t : algorithm.transfers) {
    if (topology.host_of_rank[t.src] == topology.host_of_rank[t.dst]) continue;
    ++messages[{nic_of(topology, t.src, t.rail), true}];
    ++messages[{nic_of(topology, t.dst, t.rail), false}];
  }
  double time = 0;
  for (const auto& [end, count] : messages) {
    time = std::max(time, count * 100 / (slow.contains(end.first) ? slow.at(end.first) : 100));
  }
  return time;
}

}  // namespace theseus::slow_nics
