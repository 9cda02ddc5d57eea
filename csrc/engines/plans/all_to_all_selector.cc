#include "engines/plans/all_to_all_selector.h"

#include <algorithm>
#include <mutex>

#include "base/notice.h"
#include "engines/plans/engine_rules.h"
#include "select/balance/count_tally.h"
#include "select/balance/relay_program.h"

namespace theseus {
namespace {

// A list that allows both algorithms, or neither, is about other collectives.
AllToAllAlgorithm built_in_all_to_all(const Forced& forced) {
  const bool direct = forced.allows(Collective::AllToAllV, "direct");
  if (direct == forced.allows(Collective::AllToAllV, "relay")) return AllToAllAlgorithm::Auto;
  return direct ? AllToAllAlgorithm::Direct : AllToAllAlgorithm::Relay;
}

}  // namespace

AllToAllSelector::AllToAllSelector(const Team& team, const Forced& forced, Adaptation* adaptation)
    : team_(team),
      adaptation_(adaptation),
      hosts_(summary_of(team.topology).hosts),
      on_host_(team.peers.empty() || team.peers[0].device == "host"),
      own_nics_(can_relay(team.topology)),
      relays_(on_host_ && own_nics_),
      built_in_(built_in_all_to_all(forced)) {}

PolicyRequest AllToAllSelector::policy_request(DataType type) const {
  return {.collective = Collective::AllToAllV,
          .type = type,
          .ranks = team_.ranks,
          .hosts = hosts_,
          .rails = team_.topology.rails};
}

int32_t AllToAllSelector::select_schedule(DataType type, uint64_t id) const {
  if (adaptation_ == nullptr || !adaptation_->has_schedules(Collective::AllToAllV)) return -1;
  return adaptation_->select(policy_request(type), id).schedule;
}

bool AllToAllSelector::use_votes(bool on_nccl) {
  votes_ = adaptation_ != nullptr && built_in_ != AllToAllAlgorithm::Direct && team_.ranks <= kMostTalliedRanks &&
           team_.topology.cables.empty() && (on_nccl || (own_nics_ && !on_host_)) && !has_shared_process(team_) &&
           can_relay(as_nccl_uses(team_.topology, {}));
  return votes_;
}

// Relay programs know one NIC for each rank, so on our kernels too a rank with several counts as slow as its slowest.
const std::shared_ptr<const RelayPlanner>& AllToAllSelector::planner(bool voted) {
  std::shared_ptr<const RelayPlanner>& planner = planners_.at(voted ? 1 : 0);
  if (!std::exchange(stale_.at(voted ? 1 : 0), false)) return planner;
  const NicHealth health = adaptation_ == nullptr ? NicHealth() : installed_health(adaptation_->installed());
  if (planner == nullptr || planner->health() != health) {
    planner =
        std::make_shared<const RelayPlanner>(voted ? as_nccl_uses(team_.topology, health) : team_.topology, health);
  }
  return planner;
}

Result<AllToAllChoice> AllToAllSelector::select(DataType type, uint64_t id, bool voted) {
  AllToAllChoice request{static_cast<uint32_t>(id), built_in_, nullptr, nullptr};
  if (const int32_t selected = select_schedule(type, id); selected >= 0) {
    request.schedule = adaptation_->schedule(static_cast<uint32_t>(selected));
    // No other algorithm may stand in: the other ranks run the one that was selected.
    if (request.schedule == nullptr) return Status::internal("a schedule that was agreed on is gone");
    request.algorithm = all_to_all_algorithm_named(request.schedule->algorithm).value_or(AllToAllAlgorithm::Direct);
  }
  if (request.algorithm == AllToAllAlgorithm::Relay && own_nics_ && !on_host_ && !votes_ && team_.rank == 0) {
    static std::once_flag warned;
    std::call_once(
        warned, warn_user,
        "AllToAllV runs 'direct' in place of 'relay', which on GPUs needs an agent or the tuner, and at most 64 "
        "ranks with a process each");
  }
  if ((relays_ || voted) && request.algorithm != AllToAllAlgorithm::Direct) request.planner = planner(voted);
  return request;
}

Explanation AllToAllSelector::explain(DataType type, uint64_t id) const {
  Explanation explanation{std::string(name_of(built_in_)), "THESEUS_ALGO allows no other", {}};
  if (built_in_ != AllToAllAlgorithm::Direct && !relays_ && (on_host_ || !votes_)) {
    explanation.chosen = name_of(AllToAllAlgorithm::Direct);
    explanation.reason = own_nics_ ? "these GPUs cannot agree on relays" : "no rank could relay over another NIC";
  } else if (built_in_ == AllToAllAlgorithm::Auto) {
    explanation.reason = "each call relays between the hosts whose NICs its counts would load unevenly";
  }
  if (adaptation_ == nullptr) return explanation;
  const int32_t selected = select_schedule(type, id);
  for (const ScheduleVerdict& verdict : adaptation_->explain(policy_request(type), id)) {
    explanation.candidates.push_back({verdict.name, verdict.usable, verdict.score, verdict.reason});
    if (static_cast<int32_t>(verdict.schedule) != selected) continue;
    explanation.chosen = verdict.name;
    explanation.reason = "a schedule of the job's context, by its policy";
  }
  return explanation;
}

}  // namespace theseus
