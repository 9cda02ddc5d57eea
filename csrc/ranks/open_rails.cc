#include "ranks/open_rails.h"

#include <algorithm>
#include <mutex>
#include <set>
#include <utility>

#include "base/env.h"
#include "base/notice.h"
#include "base/os/per_process.h"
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
// A NIC that was merely found, and that `carries` the traffic of no communicator, is no rail for the agent to heal.
bool describe_own_rails(const std::vector<ProcessNic>& nics, const std::vector<bool>& carries,
                        const std::string& gloo_names) {
  const auto& first = per_process([&] { return new std::pair(gloo_names, nics); });
  if (gloo_names != first.first && !std::ranges::equal(nics, first.second, {}, &ProcessNic::id, &ProcessNic::id))
    return false;
  auto& [mutex, carrying] = per_process([] { return new std::pair<std::mutex, std::set<NicId>>; });
  const std::lock_guard lock(mutex);
  std::vector<RailDescription> rails;
  for (const ProcessNic& each : nics) {
    if (carries[rails.size()] || each.origin == Attachment::Origin::Listed) carrying.insert(each.id);
    rails.push_back({each.id, each.nic.name, each.listener.ip_string(), static_cast<uint64_t>(settings::nic_rate()),
                     each.backup || !carrying.contains(each.id)});
  }
  describe_rails(rails);
  return true;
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

}  // namespace

Result<std::unique_ptr<MultiRail>> open_rails(const CommId& communicator, int rank, const std::vector<Peer>& peers,
                                              MultiRailOptions options) {
  THESEUS_TRY(check_rdma(peers, rank));
  const bool rdma = uses_verbs(peers);
  const Peer& own = peers[static_cast<size_t>(rank)];
  const Result<std::vector<ProcessNic>> known = process_nics(own.gloo_names);
  if (!known.ok()) return known.status();
  const RailMap map(peers, rdma);
  std::vector<RemotePeer> remote = remote_peers(map, rank, peers, rdma);
  // By rail, with the control address last. Another thread may have added backups that the peers have not heard of.
  std::vector<bool> paired(std::max(known->size(), own.rails.size() + 1), false), carries = paired;
  for (const RemotePeer& peer : remote) {
    for (size_t pair = 0; pair < peer.paired.pairs.size(); ++pair) {
      const auto rail = static_cast<size_t>(peer.paired.pairs[pair].own);
      paired[rail] = true;
      if (std::cmp_less(pair, peer.paired.primary) && rail < own.rails.size()) carries[rail] = true;
    }
  }
  if (known->size() < own.rails.size()) return Status::system("a network interface has gone during set-up: try again");
  if (!describe_own_rails(*known, carries, own.gloo_names)) {
    for (RemotePeer& peer : remote) peer.identity.clear();
  }
  std::vector<Nic> nics;
  std::vector<verbs::Port*> ports;
  for (size_t rail = 0; rail < own.rails.size(); ++rail) {
    nics.push_back((*known)[rail].nic);
    ports.push_back(paired[rail] ? (*known)[rail].port : nullptr);
  }
  if (paired[own.rails.size()]) {
    Nic& control = nics.emplace_back("the control network");
    for (const Address& address : own.server) control.addresses.push_back(address.with_port(0));
  }
  const auto ranks = static_cast<int>(peers.size());
  Result<std::unique_ptr<NetBackend>> backend = rdma ? VerbsBackend::open(communicator, rank, ranks, std::move(ports))
                                                     : TcpBackend::open(communicator, rank, ranks, std::move(nics));
  if (!backend.ok()) return backend.status();
  options.counted_rails = static_cast<int>(own.rails.size());
  options.patience = own.patience;
  Socket::allow_stall(own.patience);
  options.rank_anew = [](uint64_t key) { return Ranking().of(key); };
  return std::make_unique<MultiRail>(std::move(*backend), rank, std::move(remote), std::move(options));
}

}  // namespace theseus
