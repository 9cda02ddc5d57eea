#include "transport/process_nics.h"

#include <algorithm>
#include <atomic>
#include <map>
#include <mutex>
#include <set>

#include "base/env.h"
#include "base/hash.h"
#include "base/log.h"
#include "base/notice.h"
#include "base/os/per_process.h"
#include "bootstrap/process_server.h"
#include "transport/local_attachments.h"
#include "transport/near_nics.h"

namespace theseus {
namespace {

// Own NICs and backups together. Each rail costs a listener, and two connections to each peer that it is used for.
constexpr size_t kMaxRailsWithBackups = 8;

using Origin = Attachment::Origin;

struct Backups {
  std::mutex mutex;
  std::map<std::string, std::vector<ProcessNic>> nics;  // by Peer::gloo_names
};

Backups& backups() {
  return per_process([] { return new Backups; });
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

// Rings and queues of a few dozen connections.
constexpr size_t kLeastLockedMemory = 64 << 20;

bool wants_rdma() { return !settings::ib_disable() && settings::net() != "tcp"; }

// Fails with the reason if this process can use no RDMA port.
Status check_ports() {
  if (!wants_rdma()) return Status::usage(settings::ib_disable() ? "NCCL_IB_DISABLE is set" : "THESEUS_NET is tcp");
  THESEUS_TRY(verbs::ports().why_none);
  const Status locked = verbs::check_locked_memory(kLeastLockedMemory);
  if (locked.ok()) return {};
  return Status::system("RDMA port " + verbs::ports().usable.front()->name() + " needs locked memory, but " +
                        locked.message());
}

// THESEUS_NICS may name a NIC by its address, or a VLAN above the port's own interface.
bool is_port_of(const verbs::Port& port, const Nic& nic) {
  const Result<verbs::PortAddress> own = port.address();
  const auto is_gid = [&own](const Address& address) { return address.ip_string() == verbs::text_of(own->gid); };
  return (own.ok() && std::ranges::any_of(nic.addresses, is_gid)) || port.backs(nic.name);
}

// Remembered, since a port that is down no longer tells.
verbs::Port* port_of(const Nic& nic) {
  if (!check_ports().ok()) return nullptr;
  auto& mutex = per_process([] { return new std::mutex; });
  auto& known = per_process([] { return new std::map<std::string, verbs::Port*>; });
  const std::lock_guard lock(mutex);
  const auto [entry, added] = known.try_emplace(nic.addresses.front().ip_string(), nullptr);
  for (verbs::Port* port : verbs::ports().usable) {
    if (added && entry->second == nullptr && is_port_of(*port, nic)) entry->second = port;
  }
  return entry->second;
}

// In the kernel's order, so that a NIC that is down has the same place as on the other hosts.
void add_passed_over(const std::vector<Nic>& chosen, std::vector<ProcessNic>& nics) {
  const Result<std::vector<Interface>> interfaces = list_interfaces();
  if (!interfaces.ok()) return;
  const auto interface_of = [&](const Nic& nic) { return std::ranges::find(*interfaces, nic.name, &Interface::name); };
  for (const Nic& nic : passed_over_nics(*interfaces, chosen)) {
    // A container's veth on its host has no subnet, and so is no cable.
    const auto has_subnet = [](const InterfaceAddress& own) {
      return own.prefix_length < (own.address.family() == AF_INET ? 32 : 128) && !own.address.is_link_local();
    };
    const bool is_down = !interface_of(nic)->running;
    if (!is_down && std::ranges::none_of(interface_of(nic)->addresses, has_subnet)) continue;
    if (!ProcessServer::get().value()->listen_at(nic.addresses.front()).ok()) continue;
    const auto later = [&](const ProcessNic& other) { return interface_of(other.nic) > interface_of(nic); };
    nics.insert(
        is_down ? std::ranges::find_if(nics, later) : nics.end(),
        {.nic = nic, .listener = {}, .port = port_of(nic), .origin = is_down ? Origin::Found : Origin::Doubtful});
  }
}

// Without their ids and listeners.
Result<std::vector<ProcessNic>> own_nics(const std::string& gloo_names) {
  const Result<std::vector<Nic>> chosen = local_nics(gloo_names);
  if (!chosen.ok()) return chosen.status();
  const Origin origin = settings::nics().empty() && gloo_names.empty() ? Origin::Found : Origin::Listed;
  std::vector<ProcessNic> nics;
  for (const Nic& nic : *chosen) nics.push_back({.nic = nic, .listener = {}, .port = port_of(nic), .origin = origin});
  if (origin == Origin::Found) add_passed_over(*chosen, nics);
  if (!settings::nics().empty() || !check_ports().ok()) return nics;
  std::vector<ProcessNic> of_ports;
  for (verbs::Port* port : verbs::ports().usable) {
    const auto own = std::ranges::find(nics, port, &ProcessNic::port);
    const Nic nic = own != nics.end() ? own->nic : Nic{port->name(), chosen->front().addresses};
    of_ports.push_back({.nic = nic, .listener = {}, .port = port});
  }
  return of_ports;
}

Status check_rails(const std::vector<ProcessNic>& nics) {
  THESEUS_TRY(check_ports());
  const auto plain = std::ranges::find(nics, nullptr, &ProcessNic::port);
  if (plain == nics.end()) return {};
  return Status::system("interface " + plain->nic.name +
                        " of THESEUS_NICS belongs to no RDMA port that NCCL_IB_HCA selects");
}

}  // namespace

NicId nic_id(const std::string& host_identity, const Address& address, int repeat) {
  const std::string name = host_identity + "/" + address.ip_string() + "/" + std::to_string(repeat);
  return hash_bytes(name.data(), name.size()) & kNicIdMask;
}

Result<std::vector<ProcessNic>> process_nics(const std::string& gloo_names) {
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  const Result<std::vector<ProcessNic>> own = own_nics(gloo_names);
  if (!own.ok()) return own.status();
  const std::string host = host_identity();
  std::vector<ProcessNic> nics;
  for (const ProcessNic& each : *own) {
    const Address& address = each.nic.addresses.front();
    const Result<Address> listener = (*server)->listen_at(address);
    if (!listener.ok()) return listener.status();
    const auto repeat =
        std::ranges::count_if(nics, [&](const ProcessNic& other) { return other.listener.same_ip(address); });
    nics.push_back(
        {each.nic, nic_id(host, address, static_cast<int>(repeat)), *listener, false, each.port, each.origin});
  }
  const std::lock_guard lock(backups().mutex);
  for (const ProcessNic& backup : backups().nics[gloo_names]) {
    if (std::ranges::count(nics, backup.id, &ProcessNic::id) == 0) nics.push_back(backup);
  }
  return nics;
}

Status describe_nics(Peer& self) {
  const Result<std::vector<ProcessNic>> nics = process_nics(self.gloo_names);
  if (!nics.ok()) return nics.status();
  self.rails.clear();
  self.nics.clear();
  self.attachments.clear();
  Result<std::vector<Interface>> interfaces = list_interfaces();
  if (!interfaces.ok()) return interfaces.status();
  const LocalAttachments attachments(std::move(*interfaces), nics->size());
  for (const ProcessNic& nic : *nics) {
    if (nic.origin != Origin::Doubtful) ProcessServer::add_rail_address(nic.listener);
    self.rails.push_back(nic.listener);
    self.nics.push_back(nic.id);
    self.attachments.push_back(attachments.of_interface(nic));
  }
  self.backups = static_cast<uint32_t>(std::ranges::count(*nics, true, &ProcessNic::backup));
  const Status rdma = check_rails(*nics);
  self.rdma = {rdma.ok(), settings::net() == "verbs", wants_rdma() && verbs::ports().has_devices, rdma.message()};
  for (size_t rail = 0; rdma.ok() && rail < nics->size(); ++rail)
    self.rdma.ports.push_back(attachments.of_port((*nics)[rail]));
  if (rdma.ok() || !self.rdma.required) return {};
  return Status(rdma.code(), "THESEUS_NET=verbs cannot be used: " + rdma.message());
}

// A malformed level is reported by the first connection.
void describe_near_nics(Peer& self, const std::string& gpu) {
  const Result<verbs::PciDistance> limit = verbs::parse_pci_distance(settings::gdr_level());
  if (!settings::nics().empty() || settings::cross_nic() == 0 || self.backups > 0 || !limit.ok()) return;
  std::vector<verbs::PciDistance> distances;
  distances.reserve(self.rdma.ports.size());
  for (const Attachment& port : self.rdma.ports) distances.push_back(verbs::port_named(port.name)->distance_to(gpu));
  mark_near_ports(self.rdma.ports, distances, *limit);
  for (const Attachment& port : self.rdma.ports) {
    if (port.near) THESEUS_INFO(kLogNet, "RDMA port %s is near GPU %s", port.name.c_str(), gpu.c_str());
  }
}

Status check_rdma(const std::vector<Peer>& peers, int rank) {
  const auto without = std::ranges::find(peers, false, [](const Peer& peer) { return peer.rdma.usable; });
  if (without == peers.end()) return {};
  const std::string why = "rank " + std::to_string(without - peers.begin()) + " (" + without->host_name +
                          ") has no RDMA: " + without->rdma.why_not;
  if (std::ranges::any_of(peers, [](const Peer& peer) { return peer.rdma.required; })) {
    return Status::usage("THESEUS_NET=verbs is set on some ranks, but " + why);
  }
  static std::atomic<bool> warned{false};
  if (rank == 0 && std::ranges::any_of(peers, [](const Peer& peer) { return peer.rdma.expected; }) &&
      !warned.exchange(true)) {
    warn_user("TCP carries the data between hosts, because " + why + "; THESEUS_NET=tcp silences this");
  }
  return {};
}

bool lacks_backups(const std::vector<Peer>& peers) {
  std::map<std::string, std::set<NicId>> owned;  // by host
  for (const Peer& peer : peers) {
    owned[peer.host].insert(peer.nics.begin(), peer.nics.begin() + static_cast<ptrdiff_t>(peer.own_rails()));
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
  std::vector<ProcessNic>& known = backups().nics[self.gloo_names];
  for (size_t distance = 1; distance < peers.size(); ++distance) {
    const Peer& other = peers[(static_cast<size_t>(rank) + distance) % peers.size()];
    for (size_t rail = 0; other.host == self.host && rail < other.own_rails(); ++rail) {
      const NicId id = other.nics[rail];
      if (self.own_rails() + known.size() >= kMaxRailsWithBackups) return;
      if (std::ranges::count(self.nics, id) > 0 || std::ranges::count(known, id, &ProcessNic::id) > 0) continue;
      const Nic nic = named(other.rails[rail], *interfaces);
      if (self.rdma.usable && port_of(nic) == nullptr) continue;
      const Result<Address> listener = (*server)->listen_at(nic.addresses.front());
      if (listener.ok()) {
        known.push_back({nic, id, *listener, true, port_of(nic), other.attachments[rail].origin});
      } else {
        THESEUS_INFO(kLogNet, "%s is no backup NIC: %s", nic.name.c_str(), listener.status().message().c_str());
      }
    }
  }
}

}  // namespace theseus
