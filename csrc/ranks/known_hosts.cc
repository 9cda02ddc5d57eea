#include "ranks/known_hosts.h"

#include <algorithm>
#include <atomic>
#include <deque>
#include <map>
#include <mutex>
#include <utility>

#include "base/clock.h"
#include "base/env.h"
#include "base/os/per_process.h"
#include "drivers/nccl/plugin_library.h"

namespace theseus {
namespace {

constexpr size_t kNotedCommunicators = 256;

std::atomic<bool> has_chosen_net_plugin{false};

struct HostTable {
  struct Noted {
    int rank;
    uint64_t time_ns;
    HostsByRank hosts;
  };

  std::mutex mutex;
  std::map<std::string, KnownHost> hosts;      // by identity
  std::map<std::string, KnownNic> by_address;  // as text, which leaves the port out
  std::map<std::pair<const KnownHost*, std::string>, NicId> by_name;
  std::deque<Noted> communicators;
};

HostTable& host_table() {
  return per_process([] { return new HostTable; });
}

}  // namespace

HostsByRank note_hosts(std::span<const Peer> peers) {
  HostTable& table = host_table();
  const std::lock_guard lock(table.mutex);
  HostsByRank hosts;
  for (const Peer& peer : peers) {
    const KnownHost* host = &table.hosts.try_emplace(peer.host, peer.host, peer.host_name).first->second;
    hosts.push_back(host);
    for (size_t rail = 0; rail < std::min(peer.rails.size(), peer.nics.size()); ++rail) {
      const NicId id = peer.nics[rail];
      table.by_address.try_emplace(peer.rails[rail].ip_string(), host, id);
      if (rail < peer.attachments.size()) table.by_name.try_emplace({host, peer.attachments[rail].name}, id);
      if (rail < peer.rdma.ports.size()) table.by_name.try_emplace({host, peer.rdma.ports[rail].name}, id);
    }
  }
  return hosts;
}

void note_communicator(std::span<const Peer> peers, int rank) {
  HostsByRank hosts = note_hosts(peers);
  HostTable& table = host_table();
  const std::lock_guard lock(table.mutex);
  if (table.communicators.size() == kNotedCommunicators) table.communicators.pop_front();
  table.communicators.push_back({rank, now_ns(), std::move(hosts)});
}

bool knows_communicators() {
  const std::lock_guard lock(host_table().mutex);
  return !host_table().communicators.empty();
}

HostsByRank hosts_of_communicator(int rank, int ranks, uint64_t time_ns) {
  const std::lock_guard lock(host_table().mutex);
  const HostsByRank* nearest = nullptr;
  uint64_t least = UINT64_MAX;
  for (const HostTable::Noted& each : host_table().communicators) {
    const uint64_t apart = std::max(each.time_ns, time_ns) - std::min(each.time_ns, time_ns);
    if (each.rank != rank || std::cmp_not_equal(each.hosts.size(), ranks) || apart >= least) continue;
    nearest = &each.hosts;
    least = apart;
  }
  return nearest == nullptr ? HostsByRank() : *nearest;
}

bool uses_net_plugin() { return has_chosen_net_plugin || nccl::names_our_net_plugin(settings::net_plugin()); }

void note_net_plugin_in_use() { has_chosen_net_plugin = true; }

std::optional<KnownNic> nic_with_address(const Address& address) {
  const std::lock_guard lock(host_table().mutex);
  const auto found = host_table().by_address.find(address.ip_string());
  return found == host_table().by_address.end() ? std::nullopt : std::optional(found->second);
}

NicId nic_with_name(const KnownHost& host, const std::string& name) {
  const std::lock_guard lock(host_table().mutex);
  const auto found = host_table().by_name.find({&host, name});
  return found == host_table().by_name.end() ? 0 : found->second;
}

}  // namespace theseus
