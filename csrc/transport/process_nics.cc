#include "transport/process_nics.h"

#include <algorithm>
#include <map>
#include <mutex>
#include <set>

#include "base/env.h"
#include "base/hash.h"
#include "base/log.h"
#include "net/process_server.h"

namespace theseus {
namespace {

// Own NICs and backups together. Each rail costs a listener, and two connections to each peer that it is used for.
constexpr size_t kMaxRailsWithBackups = 8;

struct Backups {
  std::mutex mutex;
  std::vector<ProcessNic> nics;
};

Backups& backups() {
  static auto* instance = new Backups;
  return *instance;
}

// The interface's name where there is one, which people know better than its address.
Nic named(const Address& address, const std::vector<Interface>& interfaces) {
  for (const Interface& interface : interfaces) {
    for (const InterfaceAddress& own : interface.addresses) {
      if (own.address.same_ip(address)) return {interface.name, {address.with_port(0)}};
    }
  }
  return {address.ip_string(), {address.with_port(0)}};
}

size_t own_rails(const Peer& peer) { return std::min(peer.nics.size(), peer.rails.size()) - peer.backups; }

}  // namespace

NicId nic_id(const std::string& host_identity, const Address& address, int repeat) {
  const std::string name = host_identity + "/" + address.ip_string() + "/" + std::to_string(repeat);
  return hash_bytes(name.data(), name.size()) & kNicIdMask;
}

Result<std::vector<ProcessNic>> process_nics() {
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  const Result<std::vector<Nic>> own = local_nics();
  if (!own.ok()) return own.status();
  const std::string host = host_identity();
  std::vector<ProcessNic> nics;
  for (const Nic& nic : *own) {
    const Address& address = nic.addresses.front();
    const Result<Address> listener = (*server)->listen_at(address);
    if (!listener.ok()) return listener.status();
    const auto repeat =
        std::ranges::count_if(nics, [&](const ProcessNic& other) { return other.listener.same_ip(address); });
    nics.push_back({nic, nic_id(host, address, static_cast<int>(repeat)), *listener});
  }
  const std::lock_guard lock(backups().mutex);
  for (const ProcessNic& backup : backups().nics) {
    if (std::ranges::count(nics, backup.id, &ProcessNic::id) == 0) nics.push_back(backup);
  }
  return nics;
}

Status describe_nics(Peer& self) {
  const Result<std::vector<ProcessNic>> nics = process_nics();
  if (!nics.ok()) return nics.status();
  self.rails.clear();
  self.nics.clear();
  for (const ProcessNic& nic : *nics) {
    self.rails.push_back(nic.listener);
    self.nics.push_back(nic.id);
  }
  self.backups = static_cast<uint32_t>(std::ranges::count(*nics, true, &ProcessNic::backup));
  return {};
}

bool lacks_backups(const std::vector<Peer>& peers) {
  std::map<std::string, std::set<NicId>> owned;  // by host
  for (const Peer& peer : peers) {
    owned[peer.host].insert(peer.nics.begin(), peer.nics.begin() + static_cast<ptrdiff_t>(own_rails(peer)));
  }
  return std::ranges::any_of(peers, [&](const Peer& peer) {
    const auto lacks = [&](NicId nic) { return std::ranges::count(peer.nics, nic) == 0; };
    return peer.nics.size() < kMaxRailsWithBackups && std::ranges::any_of(owned[peer.host], lacks);
  });
}

// Each rank begins with the next rank's NICs, so that the first backups of a host's ranks differ.
void adopt_backups(const std::vector<Peer>& peers, int rank) {
  // Virtual NICs are token buckets by rail, in which a backup would get a bucket of its own.
  if (!settings::failover() || settings::nic_rate() != 0) return;
  const Result<ProcessServer*> server = ProcessServer::get();
  const Result<std::vector<Interface>> interfaces = list_interfaces();
  if (!server.ok() || !interfaces.ok()) return;
  const Peer& self = peers[static_cast<size_t>(rank)];
  const std::lock_guard lock(backups().mutex);
  std::vector<ProcessNic>& known = backups().nics;
  for (size_t distance = 1; distance < peers.size(); ++distance) {
    const Peer& other = peers[(static_cast<size_t>(rank) + distance) % peers.size()];
    for (size_t rail = 0; other.host == self.host && rail < own_rails(other); ++rail) {
      const NicId id = other.nics[rail];
      if (own_rails(self) + known.size() >= kMaxRailsWithBackups) return;
      if (std::ranges::count(self.nics, id) > 0 || std::ranges::count(known, id, &ProcessNic::id) > 0) continue;
      const Nic nic = named(other.rails[rail], *interfaces);
      const Result<Address> listener = (*server)->listen_at(nic.addresses.front());
      if (listener.ok()) {
        known.push_back({nic, id, *listener, true});
      } else {
        THESEUS_INFO(kLogNet, "%s is no backup NIC: %s", nic.name.c_str(), listener.status().message().c_str());
      }
    }
  }
}

}  // namespace theseus
