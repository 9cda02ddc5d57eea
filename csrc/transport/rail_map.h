// Which NIC of a rank reaches which NIC of another. Pure, and equal on all ranks that have the same `peers`.
//
// Each NIC has at most one partner at each peer: one of its subnet, or else one to which both have routes. A NIC whose
// partner is in another subnet gets a further pair inside its own. Such pairs only stand by for failover, as do those
// that are far slower than the others. Where subnets of two hosts each connect all hosts, these are *cabled*: cables
// carry the traffic, and any other network stands by.
#pragma once

#include <map>
#include <span>
#include <vector>

#include "schedule/topology.h"
#include "transport/near_nics.h"
#include "transport/peer.h"

namespace theseus {

class RailMap {
 public:
  // `peers` outlive this object. `rdma`: pair the RDMA ports, not the network interfaces.
  RailMap(std::span<const Peer> peers, bool rdma);
  RailMap(const RailMap&) = delete;
  RailMap& operator=(const RailMap&) = delete;

  // Never empty. Over TCP, the number after a rank's last rail stands for its control address, which serves ranks that
  // no NIC connects, and stands by for cables.
  PeerRails between(int own, int peer) const;
  // The hosts, the rails that plans use with their NICs, and the cables.
  const Topology& topology() const { return topology_; }

 private:
  // The ends of one of Topology::cables, as numbers of rails.
  struct CableEnds {
    int first = 0;
    int second = 0;
  };

  using Partners = std::map<int, int>;  // by rail of one rank: the rail of another that it carries traffic to

  std::span<const Attachment> attachments(int rank) const;
  int host_of(int rank) const { return topology_.host_of_rank[static_cast<size_t>(rank)]; }
  const Peer& peer_at(int rank) const { return peers_[static_cast<size_t>(rank)]; }
  PeerRails pair_rails(int own, int peer) const;
  PeerRails match(int first, int second) const;
  PeerRails match_cabled(int first, int second) const;
  Partners partners(int from, int to) const;
  std::vector<Partners> partners_of_first_rank() const;
  void find_cables();
  void find_common_rails();
  void name_nics();
  void find_nic_speed();

  NearNicsFirst near_first_;
  std::span<const Peer> peers_;  // as it numbers their rails
  bool rdma_;
  Topology topology_;
  std::vector<CableEnds> cable_ends_;
  std::vector<std::vector<int>> common_;  // by rank: its rails in the order in which plans number them
  bool all_have_partners_ = true;         // own NICs connect rank 0 to all ranks on other hosts
};

// Host of each rank (ranks that may not share memory count as hosts of their own), and the rails and GPUs they all
// have.
Topology topology_of(const std::vector<Peer>& peers);

}  // namespace theseus
