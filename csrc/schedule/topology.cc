#include "schedule/topology.h"

#include <algorithm>
#include <cstddef>
#include <set>
#include <unordered_map>
#include <utility>

#include "schedule/fixed_order.h"

namespace theseus {

bool has_nvlink(std::string_view gpu_name, int sm) {
  // These capabilities are those of data centre chips, which are also sold as cards.
  const bool data_centre = sm == 0 || sm == 60 || sm == 70 || sm == 80 || sm == 90 || sm / 10 == 10;
  constexpr std::string_view kCards[] = {"PCIe", "PCIE", "NVL", "A30", "TITAN", "Quadro"};
  return data_centre &&
         std::ranges::none_of(kCards, [&](std::string_view word) { return gpu_name.find(word) != gpu_name.npos; });
}

bool connects_all(std::span<const Cable> cables, int hosts) {
  std::set<int> reached{0};
  for (size_t before = 0; std::exchange(before, reached.size()) < reached.size();) {
    for (const Cable& cable : cables) {
      if (reached.contains(cable.hosts[0]) || reached.contains(cable.hosts[1]))
        reached.insert(cable.hosts.begin(), cable.hosts.end());
    }
  }
  return std::cmp_equal(reached.size(), hosts);
}

int rail_of_cable(std::span<const Cable> cables, size_t cable) {
  return static_cast<int>(std::ranges::count(cables.first(cable), cables[cable].hosts, &Cable::hosts));
}

NicId nic_of(const Topology& topology, int rank, int rail) {
  if (!topology.nics.empty()) return topology.nics[static_cast<size_t>(rank) * topology.all_rails() + rail];
  return static_cast<NicId>(topology.host_of_rank[static_cast<size_t>(rank)]) * topology.rails + rail;
}

Topology single_host(int ranks, int rails) { return {std::vector<int>(static_cast<size_t>(ranks), 0), rails}; }

Topology uniform_hosts(int hosts, int ranks_per_host, int rails) {
  Topology topology;
  topology.rails = rails;
  for (int host = 0; host < hosts; ++host) {
    topology.host_of_rank.insert(topology.host_of_rank.end(), static_cast<size_t>(ranks_per_host), host);
  }
  return topology;
}

std::vector<std::vector<int>> ranks_by_host(const Topology& topology) {
  std::unordered_map<int, size_t> index_of;
  std::vector<std::vector<int>> hosts;
  for (size_t rank = 0; rank < topology.host_of_rank.size(); ++rank) {
    const auto [index, fresh] = index_of.try_emplace(topology.host_of_rank[rank], hosts.size());
    if (fresh) hosts.emplace_back();
    hosts[index->second].push_back(static_cast<int>(rank));
  }
  return hosts;
}

TopologySummary summary_of(const Topology& topology) {
  const auto hosts = ranks_by_host(topology);
  TopologySummary summary;
  summary.ranks = static_cast<int>(topology.host_of_rank.size());
  summary.gpu = topology.gpu;
  summary.cabled = !topology.cables.empty();
  summary.hosts = static_cast<int>(hosts.size());
  summary.subtrees = static_cast<int>(local_sums(FixedOrder::Tree, topology.host_of_rank).size());
  summary.rails = std::max(topology.rails, 1);
  summary.ranks_per_host = hosts.empty() ? 0 : static_cast<int>(hosts[0].size());
  for (const auto& host : hosts) {
    if (host.size() != hosts[0].size()) summary.ranks_per_host = 0;
    std::set<NicId> nics;
    for (const int rank : host) {
      for (int rail = 0; rail < topology.rails; ++rail) nics.insert(nic_of(topology, rank, rail));
    }
    const auto count = static_cast<int>(nics.size());
    summary.host_nics = summary.host_nics == 0 ? count : std::min(summary.host_nics, count);
  }
  return summary;
}

}  // namespace theseus
