#include "ranks/open_rails.h"

#include <algorithm>
#include <mutex>
#include <span>
#include <tuple>
#include <utility>

#include "base/env.h"
#include "base/notice.h"
#include "base/os/per_process.h"
#include "ranks/peer_monitor.h"
#include "ranks/priority/coflow.h"
#include "transport/process_nics.h"
#include "transport/rail/flow_page.h"
#include "transport/rail_map.h"
#include "transport/tcp/backend.h"
#include "transport/verbs/backend.h"

namespace theseus {
namespace {

// The agent knows one list of rails for each process, and GLOO_SOCKET_IFNAME may give some communicators another. The
// first list stays. False: `nics` are others, so their flows must not be shown as those of that list.
// The agent heals the NICs that carry traffic in some communicator. Its plans number them as the communicator with the
// most rails does. `carrying`: those of this one, which has `rails`.
bool describe_own_rails(const std::vector<ProcessNic>& nics, const std::vector<NicId>& carrying, int rails,
                        const std::string& gloo_names) {
  const auto& first = per_process([&] { return new std::pair(gloo_names, nics); });
  if (gloo_names != first.first && !std::ranges::equal(nics, first.second, {}, &ProcessNic::id, &ProcessNic::id))
    return false;
  auto& [mutex, order, most_rails] = per_process([] { return new std::tuple<std::mutex, std::vector<NicId>, int>; });
  const std::lock_guard lock(mutex);
  std::vector<NicId> all = std::exchange(order, {});
  all.insert(rails > most_rails ? all.begin() : all.end(), carrying.begin(), carrying.end());
  most_rails = std::max(most_rails, rails);
  for (const NicId nic : all) {
    if (std::ranges::count(order, nic) == 0) order.push_back(nic);
  }
  std::vector<RailDescription> described;
  for (const ProcessNic& each : nics) {
    const auto place = std::ranges::find(order, each.id);
    described.push_back({each.id, each.nic.name, each.listener.ip_string(), static_cast<uint64_t>(settings::nic_rate()),
                         each.backup || place == order.end(), static_cast<uint32_t>(place - order.begin())});
  }
  describe_rails(described);
  return true;
}

// The NICs that `own` has told its peers, although interfaces may have come or gone since. They are followed by the
// backups that other threads have added.
std::vector<ProcessNic> nics_of(const Peer& own) {
  const Result<std::vector<ProcessNic>> now = process_nics(own.gloo_names);
  const std::vector<ProcessNic> known = now.ok() ? *now : std::vector<ProcessNic>();
  std::vector<ProcessNic> nics;
  for (size_t rail = 0; rail < own.rails.size(); ++rail) {
    const auto found = std::ranges::find(known, own.nics[rail], &ProcessNic::id);
    const Nic nic = found != known.end() ? found->nic : Nic{own.attachments[rail].name, {own.rails[rail].with_port(0)}};
    nics.push_back({nic, own.nics[rail], own.rails[rail], rail >= own.own_rails()});
  }
  for (const ProcessNic& nic : known) {
    if (nic.backup && std::ranges::count(own.nics, nic.id) == 0) nics.push_back(nic);
  }
  return nics;
}

// The rails of plans first. With repeats. Ports that are far from a GPU may have no other rank to report them.
std::vector<NicId> carrying_nics(const Topology& topology, int rank, const Peer& own,
                                 const std::vector<RemotePeer>& remote) {
  std::vector<NicId> nics;
  const int rails = own.backups == 0 ? topology.all_rails() : topology.rails;
  for (int rail = 0; topology.cables.empty() && rail < rails; ++rail) nics.push_back(nic_of(topology, rank, rail));
  for (size_t peer = 0; peer < remote.size(); ++peer) {
    if (topology.host_of_rank[peer] == topology.host_of_rank[static_cast<size_t>(rank)]) continue;
    const PeerRails& rails = remote[peer].paired;
    for (const RailPair pair : std::span(rails.pairs).first(static_cast<size_t>(rails.primary))) {
      if (std::cmp_less(pair.own, own.nics.size())) nics.push_back(own.nics[static_cast<size_t>(pair.own)]);
    }
  }
  return nics;
}

void warn_of_control_network(const Peer& own, const Peer& peer) {
  static std::once_flag warned;
  std::call_once(warned, warn_user,
                 "no NIC of " + own.host_name + " shares a subnet or a route with a NIC of " + peer.host_name +
                     ", so the control network carries the data between them; see THESEUS_NICS");
}

std::vector<RemotePeer> remote_peers(const RailMap& map, int rank, const std::vector<Peer>& peers, bool rdma) {
  const Peer& own = peers[static_cast<size_t>(rank)];
  std::vector<RemotePeer> remote;
  for (const Peer& peer : peers) {
    const auto other = static_cast<int>(remote.size());
    RemotePeer& entry = remote.emplace_back(peer.host_name, peer.host, std::vector<RailAddress>(), peer.nics);
    if (other == rank) continue;
    entry.paired = map.between(rank, other);
    for (const Address& rail : peer.rails) {
      const bool by_loopback = !rail.is_loopback() && shares_loopback(own, peer);
      entry.rails.push_back(rdma ? VerbsBackend::address_of(peer.server.front())
                                 : TcpBackend::address_of(by_loopback ? peer.loopback : rail));
    }
    if (rdma) continue;
    entry.rails.push_back(TcpBackend::address_of(server_of(own, peer).front()));
    if (std::cmp_equal(entry.paired.pairs.front().own, own.rails.size()) && map.topology().cables.empty())
      warn_of_control_network(own, peer);
  }
  return remote;
}

VerbsBackend::Peers verbs_peers(const Peer& own, const std::vector<Peer>& peers) {
  VerbsBackend::Peers known{{}, own.patience};
  for (const Peer& peer : peers) known.listeners.push_back(listeners_of(own, peer));
  return known;
}

}  // namespace

void describe_rails_in_use(int rank, const std::vector<Peer>& peers) {
  const bool rdma = uses_verbs(peers);
  const Peer& own = peers[static_cast<size_t>(rank)];
  const RailMap map(peers, rdma);
  const std::vector<RemotePeer> remote = remote_peers(map, rank, peers, rdma);
  (void)describe_own_rails(nics_of(own), carrying_nics(map.topology(), rank, own, remote), map.topology().rails,
                           own.gloo_names);
}

Result<std::unique_ptr<MultiRail>> open_rails(const CommId& communicator, int rank, const std::vector<Peer>& peers,
                                              MultiRailOptions options) {
  THESEUS_TRY(check_rdma(peers, rank));
  const bool rdma = uses_verbs(peers);
  const Peer& own = peers[static_cast<size_t>(rank)];
  const std::vector<ProcessNic> known = nics_of(own);
  const RailMap map(peers, rdma);
  std::vector<RemotePeer> remote = remote_peers(map, rank, peers, rdma);
  std::vector<bool> paired(own.rails.size() + 1, false);  // by rail, with the control address last
  for (const RemotePeer& peer : remote) {
    for (const RailPair pair : peer.paired.pairs) paired[static_cast<size_t>(pair.own)] = true;
  }
  if (!describe_own_rails(known, carrying_nics(map.topology(), rank, own, remote), map.topology().rails,
                          own.gloo_names)) {
    for (RemotePeer& peer : remote) peer.identity.clear();
  }
  std::vector<Nic> nics;
  std::vector<verbs::Port*> ports;
  for (size_t rail = 0; rail < own.rails.size(); ++rail) {
    nics.push_back(known[rail].nic);
    ports.push_back(rdma && paired[rail] ? verbs::port_named(own.rdma.ports[rail].name) : nullptr);
  }
  if (paired[own.rails.size()]) {
    Nic& control = nics.emplace_back("the control network");
    for (const Address& address : own.server) control.addresses.push_back(address.with_port(0));
  }
  const auto ranks = static_cast<int>(peers.size());
  Result<std::unique_ptr<NetBackend>> backend =
      rdma ? VerbsBackend::open(communicator, rank, verbs_peers(own, peers), std::move(ports))
           : TcpBackend::open(communicator, rank, ranks, std::move(nics));
  if (!backend.ok()) return backend.status();
  options.counted_rails = static_cast<int>(own.rails.size());
  options.patience = std::max(options.patience, own.patience);
  Socket::allow_stall(options.patience);
  options.rank_anew = [](uint64_t key) { return Ranking().of(key); };
  return std::make_unique<MultiRail>(std::move(*backend), rank, std::move(remote), std::move(options));
}

}  // namespace theseus
