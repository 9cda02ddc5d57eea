#include "engines/cuda/device_opening.h"

#include <algorithm>

#include "base/env.h"
#include "base/wire.h"

namespace theseus {
namespace {

bool on_same_host(const Team& team, size_t other) {
  return team.topology.host_of_rank[other] == team.topology.host_of_rank[static_cast<size_t>(team.rank)];
}

DeviceSharers sharers_of(const Team& team) {
  const Peer& own = team.peers[static_cast<size_t>(team.rank)];
  DeviceSharers sharers{team.id, 0, 0};
  for (size_t other = 0; other < team.peers.size(); ++other) {
    if (!on_same_host(team, other) || team.peers[other].device_uuid != own.device_uuid) continue;
    ++sharers.ranks;
    if (team.peers[other].process == own.process) ++sharers.here;
  }
  return sharers;
}

// Lowers `geometry` to what every rank has room for, and returns the peers with the memory that they allow.
Result<std::vector<P2pPeer>> agree_on_links(const Team& team, CudaGeometry& geometry,
                                            const P2pLinks::Exchange& exchange) {
  WireWriter offer;
  offer.number(geometry.slot_bytes);
  offer.number(geometry.lines);
  offer.number(static_cast<uint8_t>(settings::p2p()));
  offer.number(static_cast<uint8_t>(settings::shm()));
  const Result<std::vector<std::string>> offers = exchange(offer.take());
  if (!offers.ok()) return offers.status();
  std::vector<P2pPeer> peers;
  for (size_t other = 0; other < team.peers.size(); ++other) {
    WireReader in((*offers)[other]);
    geometry.slot_bytes = std::min(geometry.slot_bytes, in.number<uint32_t>());
    geometry.lines = std::min(geometry.lines, in.number<uint32_t>());
    const Peer& peer = team.peers[other];
    peers.push_back({peer.process, peer.host_name, peer.unix_name, on_same_host(team, other), in.number<uint8_t>() != 0,
                     in.number<uint8_t>() != 0});
    if (!in.at_end())
      return Status::internal("a rank described its GPU in a form this build does not know (mixed versions?)");
  }
  return peers;
}

}  // namespace

Result<std::unique_ptr<CudaDevice>> open_device(const CommParts& parts, cuda::Driver& driver, int ordinal,
                                                const Deadline& deadline) {
  const Team& team = parts.team;
  CudaGeometry geometry;
  if (team.links == nullptr) return CudaDevice::open(driver, ordinal, geometry, nullptr, {});
  const Result<cuda::DeviceInfo> info = driver.device_info(ordinal);
  if (!info.ok()) return info.status();
  geometry.slot_bytes = static_cast<uint32_t>(team.links->slot_bytes());
  if (!team.on_one_host()) {
    geometry = CudaGeometry::between_hosts(static_cast<uint32_t>(team.links->network_slot_bytes()), geometry.slot_bytes,
                                           team.topology.gpu.max_blocks);
  }
  geometry.fit(static_cast<size_t>(team.links->local_ranks() - 1), info->memory_bytes);
  const P2pLinks::Exchange exchange = [&](const std::string& text) {
    return parts.control.plane()->all_gather(text, deadline);
  };
  Result<std::vector<P2pPeer>> peers = agree_on_links(team, geometry, exchange);
  if (!peers.ok()) return peers.status();
  Result<std::unique_ptr<P2pLinks>> links =
      P2pLinks::open(team.id, team.rank, driver, ordinal, std::move(*peers), {geometry.size_of(0), geometry.size_of(1)},
                     parts.control.departures());
  if (!links.ok()) return links.status();
  Result<std::unique_ptr<CudaDevice>> device =
      CudaDevice::open(driver, ordinal, geometry, std::move(*links), sharers_of(team));
  if (device.ok()) THESEUS_TRY((*device)->connect(exchange));
  return device;
}

Result<std::unique_ptr<BufferLoans>> open_loans(const Team& team, const CudaDevice& device) {
  std::map<int, std::string> listeners;
  for (int peer = 0; peer < team.ranks; ++peer) {
    const auto other = static_cast<size_t>(peer);
    if (peer != team.rank && on_same_host(team, other)) listeners[peer] = team.peers[other].unix_name;
  }
  if (listeners.empty() || !device.reaches_local_peers()) return std::unique_ptr<BufferLoans>();
  return BufferLoans::open(team.id, team.rank, device.driver(), device.ordinal(), std::move(listeners));
}

}  // namespace theseus
