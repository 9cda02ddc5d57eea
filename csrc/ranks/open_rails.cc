#include "ranks/open_rails.h"

#include <algorithm>
#include <utility>

#include "base/env.h"
#include "base/os/per_process.h"
#include "ranks/priority/coflow.h"
#include "transport/process_nics.h"
#include "transport/rail/flow_page.h"
#include "transport/tcp/backend.h"
#include "transport/verbs/backend.h"

namespace theseus {
namespace {

// The agent knows one list of rails for each process, and GLOO_SOCKET_IFNAME may give some communicators another. The
// first list stays. False: `rails` are others, so their flows must not be shown as those of that list.
bool describe_own_rails(const std::vector<RailDescription>& rails, const std::string& gloo_names) {
  const auto& first = per_process([&] { return new std::pair(gloo_names, rails); });
  const auto same = [](const RailDescription& a, const RailDescription& b) { return a.nic == b.nic; };
  if (gloo_names != first.first && !std::ranges::equal(rails, first.second, same)) return false;
  describe_rails(rails);
  return true;
}

}  // namespace

Result<std::unique_ptr<MultiRail>> open_rails(const CommId& communicator, int rank, const std::vector<Peer>& peers,
                                              MultiRailOptions options) {
  THESEUS_TRY(check_rdma(peers, rank));
  const bool rdma = uses_verbs(peers);
  const Peer& own = peers[static_cast<size_t>(rank)];
  const Result<std::vector<ProcessNic>> known = process_nics(own.gloo_names);
  if (!known.ok()) return known.status();
  std::vector<RailDescription> rails;
  std::vector<Nic> nics;
  std::vector<verbs::Port*> ports;
  for (const ProcessNic& each : *known) {
    rails.push_back(
        {each.id, each.nic.name, each.listener.ip_string(), static_cast<uint64_t>(settings::nic_rate()), each.backup});
    // Another thread may have added backups that the peers have not heard of.
    if (nics.size() == own.rails.size()) continue;
    nics.push_back(each.nic);
    ports.push_back(each.port);
  }
  const bool counted = describe_own_rails(rails, own.gloo_names);
  const auto ranks = static_cast<int>(peers.size());
  Result<std::unique_ptr<NetBackend>> backend = rdma ? VerbsBackend::open(communicator, rank, ranks, std::move(ports))
                                                     : TcpBackend::open(communicator, rank, ranks, std::move(nics));
  if (!backend.ok()) return backend.status();
  std::vector<RemotePeer> remote;
  for (const Peer& peer : peers) {
    remote.push_back({peer.host_name, counted ? peer.host : "", {}, peer.nics});
    for (const Address& rail : peer.rails) {
      const bool by_loopback = !rail.is_loopback() && shares_loopback(own, peer);
      remote.back().rails.push_back(rdma ? VerbsBackend::address_of(peer.server.front())
                                         : TcpBackend::address_of(by_loopback ? peer.loopback : rail));
    }
  }
  options.patience = own.patience;
  Socket::allow_stall(own.patience);
  options.rank_anew = [](uint64_t key) { return Ranking().of(key); };
  return std::make_unique<MultiRail>(std::move(*backend), rank, std::move(remote), std::move(options));
}

}  // namespace theseus
