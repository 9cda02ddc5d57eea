#include "engines/host/transfers/routes.h"

#include "hot_swap/job_log.h"
#include "select/balance/nic_health.h"

namespace theseus {

TransferRoute Routes::route_to(int peer, int channel) const {
  return {links_, peer, channel, links_->is_local(peer) ? 1 : team_->topology.all_rails(), links_->slot_bytes()};
}

SendTransfer Routes::send(int peer, int channel, const void* data, size_t bytes, const SignatureTag& tag) const {
  const TransferRoute route = route_to(peer, channel);
  if (route.rails == 1 || bytes <= kLargestUnstriped) return {route, data, bytes, tag};
  const std::shared_ptr<const NicHealth> health = JobLog::instance().nic_health();
  return {route, data, bytes, tag, rail_weights_with_backups(team_->topology, *health, team_->rank, peer)};
}

RecvTransfer Routes::receive(int peer, int channel, void* data, size_t bytes, const SignatureTag& tag) const {
  return {route_to(peer, channel), data, bytes, tag};
}

}  // namespace theseus
