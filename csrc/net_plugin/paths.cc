#include "net_plugin/paths.h"

#include <algorithm>
#include <span>

#include "base/env.h"
#include "base/log.h"
#include "net_plugin/host_records.h"
#include "transport/rail_map.h"

namespace theseus::nccl_net {
namespace {

// Over TCP, the control address follows the NICs.
Attachment nic_at(const Control& control, size_t rank, int rail) {
  const Peer& peer = control.both()[rank];
  const std::vector<Attachment>& nics = uses_verbs(control.both()) ? peer.rdma.ports : peer.attachments;
  return std::cmp_less(rail, nics.size()) ? nics[static_cast<size_t>(rail)] : Attachment();
}

NicId id_at(const Control& control, size_t rank, int rail) {
  const std::vector<NicId>& nics = control.both()[rank].nics;
  return std::cmp_less(rail, nics.size()) ? nics[static_cast<size_t>(rail)] : 0;
}

bool is_routed(const Control& control, RailPair pair) {
  const Attachment from = nic_at(control, kSender, pair.own), to = nic_at(control, kReceiver, pair.peer);
  return (!from.confined && !to.confined) || from.address.in_subnet(to.address, to.prefix);
}

// Paths that share a NIC cannot be judged apart, and fail together. So where `chosen` joins two rails, their other two
// NICs are joined too.
void make_way_for(const Control& control, RailPair chosen, std::vector<RailPair>& rails) {
  const auto of_sender = std::ranges::find(rails, chosen.own, &RailPair::own);
  const auto of_receiver = std::ranges::find(rails, chosen.peer, &RailPair::peer);
  if (of_sender != rails.end() && of_receiver != rails.end() && is_routed(control, {of_receiver->own, of_sender->peer}))
    std::swap(of_sender->peer, of_receiver->peer);
  std::erase(rails, chosen);
}

// The ports of two fused devices pair up in turn, as NCCL's queue pairs do. Those that no route joins are left out.
std::vector<RailPair> chosen_pairs(const Control& control) {
  std::vector<RailPair> pairs;
  if (!uses_verbs(control.both())) return pairs;
  const std::vector<int>&own = control.rails_of(kSender), &peer = control.rails_of(kReceiver);
  for (size_t turn = 0; turn < std::min(std::max(own.size(), peer.size()), kMaxPaths); ++turn) {
    const RailPair pair{own[turn % own.size()], peer[turn % peer.size()]};
    if (is_routed(control, pair)) pairs.push_back(pair);
  }
  return pairs;
}

}  // namespace

std::vector<RailPair> paths_of(const Control& control) {
  const std::vector<Peer>& peers = control.both();
  const bool rdma = uses_verbs(peers);
  PeerRails rails = RailMap(peers, rdma).between(kSender, kReceiver);
  std::vector<RailPair>& paths = rails.pairs;
  paths.resize(static_cast<size_t>(std::max(rails.primary, 1)));
  // So the connections of different NICs try different ones first.
  const auto own = std::ranges::find(paths, control.rail_of(kSender), &RailPair::own);
  std::ranges::rotate(paths, own);
  const std::vector<RailPair> chosen = chosen_pairs(control);
  const std::vector<RailPair> straight = paths;
  for (const RailPair pair : chosen) make_way_for(control, pair, paths);
  paths.insert(paths.begin(), chosen.begin(), chosen.end());
  // The loss of a whole rail ends both crossed paths, so the rails that they have replaced stand by.
  for (const RailPair pair : straight) {
    if (std::ranges::count(paths, pair) == 0) paths.push_back(pair);
  }
  // The receiver follows the sender's setting.
  const bool spares = control.rank() == kReceiver || settings::failover();
  paths.resize(std::min(paths.size(), spares ? kMaxPaths : own_paths(control)));
  return paths;
}

size_t own_paths(const Control& control) { return std::max<size_t>(chosen_pairs(control).size(), 1); }

Detours detours_of(const Control& control, const std::vector<RailPair>& paths, const Detours::Timing& timing) {
  std::vector<PathRecords> records;
  uint32_t fastest = 0;
  for (const RailPair path : paths) {
    fastest = std::max(
        fastest, std::min(nic_at(control, kSender, path.own).megabits, nic_at(control, kReceiver, path.peer).megabits));
    records.push_back(records_of(id_at(control, kSender, path.own), id_at(control, kReceiver, path.peer)));
  }
  const size_t own = own_paths(control);
  const auto adds_a_nic = [&](size_t path) {
    const std::span earlier(paths.data(), path);
    return std::ranges::count(earlier, paths[path].own, &RailPair::own) == 0 ||
           std::ranges::count(earlier, paths[path].peer, &RailPair::peer) == 0;
  };
  size_t regular = paths.size();
  while (regular > own && !adds_a_nic(regular - 1)) --regular;
  return {records, own, fastest, timing, paths.size() - regular};
}

void log_detour(const std::string& path, const Detours& detours) {
  if (detours.active()) {
    THESEUS_INFO(kLogNet, "%s is slow or has failed, so it keeps %.0f %% of its messages' bytes", path.c_str(),
                 100 * detours.share(0));
  } else if (detours.withdrawn()) {
    THESEUS_INFO(kLogNet, "%s is still slow, but its detour has measured slower and is withdrawn", path.c_str());
  } else {
    THESEUS_INFO(kLogNet, "%s carries its connection alone again", path.c_str());
  }
}

}  // namespace theseus::nccl_net
