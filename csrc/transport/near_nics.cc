#include "transport/near_nics.h"

#include <algorithm>
#include <numeric>

namespace theseus {
namespace {

// Ports without a cable, or of a management network, should carry no plan's traffic.
std::vector<bool> find_usable(std::span<const Attachment> ports) {
  uint32_t fastest = 0;
  for (const Attachment& port : ports) fastest = std::max(fastest, port.down ? 0 : port.megabits);
  std::vector<bool> usable;
  usable.reserve(ports.size());
  for (const Attachment& port : ports)
    usable.push_back(!port.down && (port.megabits == 0 || fastest < kStandbyRatio * port.megabits));
  return usable;
}

// Each rank's backups begin behind its own ports, so that the first backups of a host's ranks differ.
std::vector<int> near_ports_first(std::span<const Attachment> ports, const std::vector<bool>& usable) {
  std::vector<int> order(ports.size());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::rotate(order, order.begin() + (std::ranges::find(ports, true, &Attachment::near) - ports.begin()));
  std::ranges::stable_sort(order, {}, [&](int rail) { return std::pair(!ports[rail].near, !usable[rail]); });
  return order;
}

template <class T>
void reorder(std::vector<T>& values, const std::vector<int>& order) {
  const std::vector<T> given = values;
  std::ranges::transform(order, values.begin(), [&given](int from) { return given[static_cast<size_t>(from)]; });
}

}  // namespace

void mark_near_ports(std::span<Attachment> ports, std::span<const verbs::PciDistance> distances,
                     verbs::PciDistance limit) {
  const std::vector<bool> usable = find_usable(ports);
  verbs::PciDistance nearest = verbs::PciDistance::Sys, farthest = verbs::PciDistance::Loc;
  for (size_t rail = 0; rail < ports.size(); ++rail) {
    if (!usable[rail]) continue;
    nearest = std::min(nearest, distances[rail]);
    farthest = std::max(farthest, distances[rail]);
  }
  if (nearest > limit || nearest >= farthest) return;
  for (size_t rail = 0; rail < ports.size(); ++rail) ports[rail].near = usable[rail] && distances[rail] == nearest;
}

NearNicsFirst::NearNicsFirst(std::span<const Peer> peers, bool applies) : given_(peers) {
  const auto has_near = [](const Peer& peer) { return std::ranges::any_of(peer.rdma.ports, &Attachment::near); };
  if (!applies || !std::ranges::all_of(peers, has_near)) return;
  reordered_.assign(peers.begin(), peers.end());
  for (Peer& peer : reordered_) {
    const std::vector<bool> usable = find_usable(peer.rdma.ports);
    usable_rails_ = std::min(usable_rails_, static_cast<size_t>(std::ranges::count(usable, true)));
    const std::vector<int>& order = orders_.emplace_back(near_ports_first(peer.rdma.ports, usable));
    reorder(peer.rails, order);
    reorder(peer.nics, order);
    reorder(peer.attachments, order);
    reorder(peer.rdma.ports, order);
    peer.backups = static_cast<uint32_t>(std::ranges::count(peer.rdma.ports, false, &Attachment::near));
  }
}

int NearNicsFirst::given_rail(int rank, int rail) const {
  return orders_.empty() ? rail : orders_[static_cast<size_t>(rank)][static_cast<size_t>(rail)];
}

}  // namespace theseus
