#include "transport/rail_map.h"

#include <algorithm>
#include <map>
#include <utility>

namespace theseus {
namespace {

using Origin = Attachment::Origin;

// Finding cables compares the NICs of all hosts, and a rank of `cables` may have to sum values from all of them.
constexpr size_t kMaxCabledHosts = 48;

bool in_one_subnet(const Attachment& a, const Attachment& b) {
  return a.prefix > 0 && b.prefix > 0 && a.address.in_subnet(b.address, b.prefix) &&
         b.address.in_subnet(a.address, a.prefix);
}

// 0: unknown. A NIC that is down tells no speed, and is taken to be like its partner.
uint32_t megabits_of(const Attachment& a, const Attachment& b) {
  if (a.down && b.down) return 0;
  return std::min((a.down ? b : a).megabits, (b.down ? a : b).megabits);
}

// Pairs the NICs of two ranks, by the best evidence first. RailPair::own is of the first rank.
class Matching {
 public:
  struct Side {
    std::span<const Attachment> nics;
    size_t own;  // the others are backups
  };

  Matching(const Side& first, const Side& second, bool one_network)
      : first_(first), second_(second), one_network_(one_network) {}

  // Hosts may have cables in different ports. Those without one must not take all partners of those with one.
  PeerRails run() {
    const auto is_up = [this](RailPair pair) { return !ends_of(pair).first.down && !ends_of(pair).second.down; };
    PeerRails all = pair_up();
    if (std::ranges::any_of(all.pairs, is_up)) return all;
    pairs_.clear();
    only_up_ = true;
    PeerRails up = pair_up();
    return std::move(up.pairs.empty() ? all : up);
  }

 private:
  static constexpr bool kOwn = false, kAll = true;

  PeerRails pair_up() {
    using Nic = const Attachment&;
    const auto is_routed = [](Nic a, Nic b) { return !a.confined && !b.confined; };
    const auto are_listed = [](Nic a, Nic b) { return a.origin == Origin::Listed && b.origin == Origin::Listed; };
    add(kOwn, [&](Nic a, Nic b, bool level) {
      return level && (in_one_subnet(a, b) || (are_listed(a, b) && is_routed(a, b)));
    });
    add(kOwn, [](Nic a, Nic b, bool) { return in_one_subnet(a, b); });
    // A port that is down may have lost its address, so only its name or its place tells where it leads.
    const auto may_reach = [&](Nic a, Nic b) {
      return is_routed(a, b) || (a.down && !a.address.valid()) || (b.down && !b.address.valid());
    };
    add(kOwn, [&](Nic a, Nic b, bool) { return a.name == b.name && !a.name.empty() && may_reach(a, b); });
    add(kOwn, [&](Nic a, Nic b, bool level) { return a.down || b.down ? level && may_reach(a, b) : is_routed(a, b); });
    std::ranges::sort(pairs_, {}, &RailPair::own);
    const size_t own_pairs = pairs_.size();
    const auto carries = [this, all = pairs_](RailPair pair) { return !stands_by(pair, all); };
    const auto standby = std::ranges::stable_partition(pairs_, carries);
    const auto count = static_cast<int>(standby.begin() - pairs_.begin());
    add(kAll, [&](Nic a, Nic b, bool level) { return level && (in_one_subnet(a, b) || is_routed(a, b)); });
    add(kAll, [](Nic a, Nic b, bool) { return in_one_subnet(a, b); });
    std::ranges::sort(std::span(pairs_).subspan(own_pairs), {}, &RailPair::own);
    return {pairs_, count};
  }

  // `fits` gets two NICs, and whether they have the same number.
  template <class Fits>
  void add(bool with_backups, const Fits& fits) {
    const auto ends = [with_backups](const Side& side) { return with_backups ? side.nics.size() : side.own; };
    for (size_t i = 0; i < ends(first_); ++i) {
      for (size_t j = 0; j < ends(second_); ++j) {
        const RailPair pair{static_cast<int>(i), static_cast<int>(j)};
        const auto overlaps = [pair](RailPair made) { return made.own == pair.own || made.peer == pair.peer; };
        const Attachment &a = first_.nics[i], &b = second_.nics[j];
        if (std::ranges::none_of(pairs_, overlaps) && is_possible(a, b) && fits(a, b, i == j)) pairs_.push_back(pair);
      }
    }
  }

  // Hosts with one address are on networks of their own, such as a container bridge. Ports that are down at both ends
  // have no cable, unless somebody has listed them.
  bool is_possible(const Attachment& a, const Attachment& b) const {
    if (a.origin == Origin::Doubtful || b.origin == Origin::Doubtful) return false;
    if (only_up_ && (a.down || b.down)) return false;
    if (a.down && b.down && a.origin != Origin::Listed && b.origin != Origin::Listed) return false;
    return one_network_ || !a.address.valid() || a.address.is_loopback() || !a.address.same_ip(b.address);
  }

  std::pair<const Attachment&, const Attachment&> ends_of(RailPair pair) const {
    return {first_.nics[static_cast<size_t>(pair.own)], second_.nics[static_cast<size_t>(pair.peer)]};
  }

  // A RoCE port that nobody has configured still has a link-local address.
  bool is_configured(RailPair pair) const {
    const auto [a, b] = ends_of(pair);
    return !a.address.is_link_local() && !b.address.is_link_local();
  }

  bool stands_by(RailPair pair, const std::vector<RailPair>& all) const {
    const auto [a, b] = ends_of(pair);
    if (a.origin == Origin::Listed || b.origin == Origin::Listed) return false;
    return std::ranges::any_of(all, [&, speed = megabits_of(a, b)](RailPair other) {
      const auto [c, d] = ends_of(other);
      if (c.down || d.down) return false;
      if (speed > 0 && megabits_of(c, d) >= kStandbyRatio * speed) return true;
      return !is_configured(pair) && is_configured(other) && megabits_of(c, d) >= speed;
    });
  }

  const Side first_, second_;
  const bool one_network_;
  bool only_up_ = false;
  std::vector<RailPair> pairs_;
};

template <class Number>
Number least_known(Number a, Number b) {
  return a == 0 || b == 0 ? a + b : std::min(a, b);
}

GpuProfile common_gpu(std::span<const Peer> peers) {
  if (peers.empty() || !std::ranges::all_of(peers, [](const Peer& peer) { return peer.gpu.present; })) return {};
  std::map<std::pair<std::string_view, std::string_view>, int> sharers;  // by host and GPU
  for (const Peer& peer : peers) ++sharers[{peer.host, peer.device_uuid}];
  GpuProfile gpu = peers.front().gpu;
  for (const Peer& peer : peers) {
    gpu.sm = std::min(gpu.sm, peer.gpu.sm);
    gpu.nvlink = gpu.nvlink && peer.gpu.nvlink;
    gpu.block_limit = least_known(gpu.block_limit, peer.gpu.block_limit);
    // TBs wait for each other, so those of all ranks on a GPU must be resident at once.
    const int room = peer.multiprocessors / sharers[{peer.host, peer.device_uuid}];
    gpu.max_blocks = std::min({gpu.max_blocks, peer.gpu.max_blocks, room});
  }
  gpu.max_blocks = std::clamp(gpu.max_blocks, 1, kMaxGpuBlocks);
  return gpu;
}

std::vector<RailPair> by_position(size_t count) {
  std::vector<RailPair> pairs;
  for (int rail = 0; std::cmp_less(rail, count); ++rail) pairs.push_back({rail, rail});
  return pairs;
}

// Ranks with own NICs pair them across subnets. If a rail's switch fails, it takes two such pairs with it: with only
// two rails, every pair. So these NICs also stand by with a partner in their own subnet, or on InfiniBand
// with the one of their name.
void add_pairs_in_subnets(std::vector<RailPair>& pairs, std::span<const Attachment> own,
                          std::span<const Attachment> peer) {
  const std::vector<RailPair> matched = pairs;
  for (const RailPair pair : matched) {
    const auto is_near = [&](RailPair other) {
      const Attachment &a = own[static_cast<size_t>(pair.own)], &b = peer[static_cast<size_t>(other.peer)];
      return in_one_subnet(a, b) || (!a.address.valid() && !b.address.valid() && a.name == b.name);
    };
    const auto near = std::ranges::find_if(matched, is_near);
    if (!is_near(pair) && near != matched.end()) pairs.push_back({pair.own, near->peer});
  }
}

int first_up(std::span<const Attachment> nics) {
  const auto found = std::ranges::find(nics, false, &Attachment::down);
  return found == nics.end() ? 0 : static_cast<int>(found - nics.begin());
}

}  // namespace

RailMap::RailMap(std::span<const Peer> peers, bool rdma)
    : near_first_(peers, false), peers_(peers), rdma_(rdma), common_(peers.size()) {
  topology_.gpu = common_gpu(peers);
  std::map<std::string, int> hosts;
  for (size_t rank = 0; rank < peers.size(); ++rank) {
    const Peer& peer = peers[rank];
    const std::string host = peer.shared_memory ? peer.host : peer.host + "#" + std::to_string(rank);
    topology_.host_of_rank.push_back(hosts.try_emplace(host, static_cast<int>(hosts.size())).first->second);
  }
  if (peers.empty()) return;
  find_cables();
  near_first_ = NearNicsFirst(peers, rdma && topology_.cables.empty());
  peers_ = near_first_.peers();
  find_common_rails();
  name_nics();
  if (topology_.gpu.present && hosts.size() > 1) find_nic_speed();
}

std::span<const Attachment> RailMap::attachments(int rank) const {
  return rdma_ ? peer_at(rank).rdma.ports : peer_at(rank).attachments;
}

PeerRails RailMap::match(int first, int second) const {
  const Peer &a = peer_at(first), &b = peer_at(second);
  PeerRails rails =
      Matching({attachments(first), a.own_rails()}, {attachments(second), b.own_rails()}, a.network == b.network).run();
  // All NICs of one network namespace reach each other.
  if (rails.primary == 0 && !rdma_ && shares_loopback(a, b)) {
    return {by_position(std::min(a.rails.size(), b.rails.size())),
            static_cast<int>(std::min(a.own_rails(), b.own_rails()))};
  }
  return rails;
}

PeerRails RailMap::match_cabled(int first, int second) const {
  PeerRails rails;
  for (size_t index = 0; index < cable_ends_.size(); ++index) {
    if (topology_.cables[index].hosts == std::array{host_of(first), host_of(second)})
      rails.pairs.push_back({cable_ends_[index].first, cable_ends_[index].second});
  }
  const size_t cables = rails.pairs.size();
  for (const RailPair pair : match(first, second).pairs) {
    const bool is_shared = in_one_subnet(attachments(first)[static_cast<size_t>(pair.own)],
                                         attachments(second)[static_cast<size_t>(pair.peer)]);
    if (is_shared && std::ranges::count(rails.pairs, pair) == 0) rails.pairs.push_back(pair);
  }
  if (rails.pairs.size() == cables && !rdma_) {
    rails.pairs.push_back({static_cast<int>(attachments(first).size()), static_cast<int>(attachments(second).size())});
  }
  rails.primary = static_cast<int>(cables);
  return rails;
}

PeerRails RailMap::between(int own, int peer) const {
  PeerRails rails = pair_rails(own, peer);
  for (RailPair& pair : rails.pairs)
    pair = {near_first_.given_rail(own, pair.own), near_first_.given_rail(peer, pair.peer)};
  return rails;
}

PeerRails RailMap::pair_rails(int own, int peer) const {
  if (std::pair(host_of(own), own) > std::pair(host_of(peer), peer)) {
    PeerRails rails = pair_rails(peer, own);
    for (RailPair& pair : rails.pairs) std::swap(pair.own, pair.peer);
    return rails;
  }
  PeerRails rails = topology_.cables.empty() ? match(own, peer) : match_cabled(own, peer);
  const std::vector<int>& common = common_[static_cast<size_t>(own)];
  if (topology_.cables.empty()) {
    std::ranges::stable_sort(std::span(rails.pairs).first(static_cast<size_t>(rails.primary)), {},
                             [&](RailPair pair) { return std::ranges::find(common, pair.own); });
    add_pairs_in_subnets(rails.pairs, attachments(own), attachments(peer));
  }
  const size_t own_count = attachments(own).size(), peer_count = attachments(peer).size();
  // RoCE needs no route inside one LAN, and a connection whose queue pairs fail goes on over its side channel.
  if (rails.pairs.empty() && rdma_) rails.pairs = {{first_up(attachments(own)), first_up(attachments(peer))}};
  if (rails.pairs.empty()) rails.pairs = {{static_cast<int>(own_count), static_cast<int>(peer_count)}};
  rails.primary = std::max(rails.primary, 1);
  return rails;
}

void RailMap::find_cables() {
  const std::vector<std::vector<int>> hosts = ranks_by_host(topology_);
  if (hosts.size() < 3 || hosts.size() > kMaxCabledHosts) return;
  struct End {
    int host, rail;
    NicId id;
    const Attachment* nic;
  };
  std::vector<End> ends;
  for (const std::vector<int>& ranks : hosts) {
    const Peer& first = peer_at(ranks.front());
    if (std::ranges::any_of(ranks, [&](int rank) { return peer_at(rank).nics != first.nics; })) return;
    for (size_t rail = 0; rail < first.own_rails(); ++rail) {
      ends.push_back(
          {host_of(ranks.front()), static_cast<int>(rail), first.nics[rail], &attachments(ranks.front())[rail]});
    }
  }
  const auto neighbours_of = [&ends](const End& end) {
    std::vector<const End*> others;
    for (const End& other : ends) {
      if (in_one_subnet(*end.nic, *other.nic) && !end.nic->address.same_ip(other.nic->address))
        others.push_back(&other);
    }
    return others;
  };
  uint32_t slowest_cable = UINT32_MAX, fastest_switch = 0;
  for (const End& end : ends) {
    const std::vector<const End*> others = neighbours_of(end);
    if (others.size() > 1) fastest_switch = std::max(fastest_switch, end.nic->megabits);
    if (others.size() != 1 || others[0]->host <= end.host || neighbours_of(*others[0]).size() != 1) continue;
    topology_.cables.push_back({{end.host, others[0]->host}, {end.id, others[0]->id}});
    cable_ends_.push_back({end.rail, others[0]->rail});
    if (const uint32_t speed = megabits_of(*end.nic, *others[0]->nic); speed > 0)
      slowest_cable = std::min(slowest_cable, speed);
  }
  if (slowest_cable >= fastest_switch && connects_all(topology_.cables, static_cast<int>(hosts.size()))) return;
  topology_.cables.clear();
  cable_ends_.clear();
}

RailMap::Partners RailMap::partners(int from, int to) const {
  const bool ordered = std::pair(host_of(from), from) < std::pair(host_of(to), to);
  const PeerRails rails = ordered ? match(from, to) : match(to, from);
  Partners found;
  for (const RailPair pair : std::span(rails.pairs).first(static_cast<size_t>(rails.primary)))
    found.insert(ordered ? std::pair(pair.own, pair.peer) : std::pair(pair.peer, pair.own));
  return found;
}

// The ranks of rank 0's own host are matched by way of one on another host.
std::vector<RailMap::Partners> RailMap::partners_of_first_rank() const {
  const auto ranks = static_cast<int>(peers_.size());
  std::vector<Partners> by_rank(peers_.size());
  int remote = 0;
  for (int rank = ranks - 1; rank > 0; --rank) {
    if (host_of(rank) == 0) continue;
    by_rank[static_cast<size_t>(rank)] = partners(0, rank);
    if (!by_rank[static_cast<size_t>(rank)].empty()) remote = rank;
  }
  for (int rank = 0; rank < ranks && remote > 0; ++rank) {
    if (host_of(rank) != 0) continue;
    const Partners back = partners(remote, rank);
    for (const auto& [rail, there] : by_rank[static_cast<size_t>(remote)]) {
      if (back.contains(there)) by_rank[static_cast<size_t>(rank)][rail] = back.at(there);
    }
  }
  return by_rank;
}

// Plans get the rails of rank 0 that carry traffic to all ranks on other hosts. Ranks that only backups connect to it
// have no say, and count their rails by position.
void RailMap::find_common_rails() {
  const auto by_rank = topology_.cables.empty() ? partners_of_first_rank() : std::vector<Partners>(peers_.size());
  for (const auto& entry : by_rank.front()) {
    const int rail = entry.first;
    if (std::ranges::any_of(by_rank, [rail](const Partners& each) { return !each.empty() && !each.contains(rail); }))
      continue;
    for (size_t rank = 0; rank < peers_.size(); ++rank) {
      if (!by_rank[rank].empty()) common_[rank].push_back(by_rank[rank].at(rail));
    }
  }
  for (size_t rank = 0; rank < peers_.size(); ++rank) {
    if (!common_[rank].empty()) continue;
    all_have_partners_ &= topology_.host_of_rank[rank] == 0 || !by_rank[rank].empty();
    for (size_t rail = 0; rail < peers_[rank].own_rails(); ++rail) {
      if (attachments(static_cast<int>(rank))[rail].is_expected()) common_[rank].push_back(static_cast<int>(rail));
    }
  }
}

void RailMap::name_nics() {
  size_t rails = SIZE_MAX, with_backups = near_first_.usable_rails();
  for (size_t rank = 0; rank < peers_.size(); ++rank) {
    rails = std::min(rails, common_[rank].size());
    with_backups = std::min(with_backups, peers_[rank].nics.size());
  }
  topology_.rails = topology_.cables.empty() ? std::max(static_cast<int>(rails), 1) : 1;
  for (size_t cable = 0; cable < topology_.cables.size(); ++cable)
    topology_.rails = std::max(topology_.rails, rail_of_cable(topology_.cables, cable) + 1);
  if (std::cmp_less(with_backups, topology_.rails)) return;
  // A plan names a backup by one number at both ends.
  bool in_place = topology_.cables.empty() && all_have_partners_;
  for (size_t rank = 0; rank < peers_.size(); ++rank)
    in_place &= common_[rank].size() == peers_[rank].own_rails() && std::ranges::is_sorted(common_[rank]);
  if (in_place) topology_.backup_rails = static_cast<int>(with_backups) - topology_.rails;
  for (size_t rank = 0; rank < peers_.size(); ++rank) {
    const std::vector<int>& common = common_[rank];
    for (size_t rail = 0; std::cmp_less(rail, topology_.all_rails()); ++rail)
      topology_.nics.push_back(peers_[rank].nics[rail < common.size() ? static_cast<size_t>(common[rail]) : rail]);
  }
}

void RailMap::find_nic_speed() {
  for (size_t rank = 0; rank < peers_.size(); ++rank) {
    for (const int rail : common_[rank]) {
      const Attachment& nic = attachments(static_cast<int>(rank))[static_cast<size_t>(rail)];
      if (!nic.down) topology_.gpu.nic_megabits = least_known(topology_.gpu.nic_megabits, nic.megabits);
    }
  }
}

Topology topology_of(const std::vector<Peer>& peers) { return RailMap(peers, uses_verbs(peers)).topology(); }

}  // namespace theseus
