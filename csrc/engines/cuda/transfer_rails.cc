#include "engines/cuda/transfer_rails.h"

#include <optional>

#include "hot_swap/job_log.h"
#include "select/balance/nic_health.h"
#include "select/balance/striping.h"

namespace theseus {

std::function<int()> rails_of_transfers(const Team& team, const Connection& connection) {
  if (team.topology.all_rails() == 1) return nullptr;
  return [&team, connection, health = std::optional<NicHealth>(), turns = RailTurns()]() mutable {
    const std::shared_ptr<const NicHealth> newest = JobLog::instance().nic_health();
    if (health != *newest) {
      health = *newest;
      turns = RailTurns(rail_weights_with_backups(team.topology, *newest, team.rank, connection.peer),
                        static_cast<size_t>(team.topology.rails), static_cast<size_t>(connection.rail));
    }
    return static_cast<int>(turns.next());
  };
}

}  // namespace theseus
