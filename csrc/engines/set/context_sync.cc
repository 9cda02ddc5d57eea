#include "engines/set/context_sync.h"

#include <algorithm>
#include <mutex>

#include "base/env.h"
#include "base/notice.h"
#include "ranks/priority/coflow.h"

namespace theseus {
namespace {

constexpr double kSecondsForCancellation = 5;

// If only some ranks adapt, the job has lost its healing, and rank 0 warns once.
bool all_adapt(const Team& team) {
  const auto adapts = [](const Peer& peer) { return peer.adapts; };
  const auto fixed = std::find_if_not(team.peers.begin(), team.peers.end(), adapts);
  if (fixed == team.peers.end()) return true;
  if (team.rank == 0 && std::any_of(team.peers.begin(), team.peers.end(), adapts)) {
    static std::once_flag warned;
    std::call_once(warned, warn_user,
                   "the job runs without healing: rank " + std::to_string(fixed - team.peers.begin()) +
                       " has no agent or THESEUS_ADAPT=off, unlike other ranks");
  }
  return false;
}

}  // namespace

Status ContextSync::start(PlanCheck fits) {
  const Team& team = parts_.team;
  if (team.links_jobs) hosts_ = ConnectedHosts::of_partners(team.peers, team.rank, parts_.control.departures());
  if (team.ranks == 1 || team.links_jobs || !all_adapt(team)) return {};
  hosts_ = ConnectedHosts::of_job(team.peers, parts_.control.departures());
  Result<std::shared_ptr<Adaptation>> started =
      Adaptation::start(team.id, team.rank, team.peers, team.topology, team.on_one_host() ? team.links.get() : nullptr,
                        std::move(fits), team.is_replaceable, has_nccl(team.library));
  if (!started.ok()) return started.status();
  adaptation_ = std::move(*started);
  adaptation_->mark_agreements_with([] { return coflows_in_use() ? Ranking().most_urgent() : Mark{}; });
  return {};
}

Result<bool> ContextSync::arrive(uint64_t position, uint64_t id) {
  if (position < next_event()) return false;
  DepartedRanks::AgreementWait wait;
  const Result<Arrival> arrival = adaptation_->arrive(position, [&]() -> Status {
    THESEUS_TRY(parts_.control.check_alive());
    parts_.state.calls().begin_wait(wait.since_ns);
    parts_.state.calls().show_wait({WaitKind::Call, static_cast<uint32_t>(id), wait.since_ns, wait.since_ns});
    // A communicator that gets replaced would only lose time by waiting for the last votes of a dead rank.
    auto gone = parts_.team.is_replaceable ? parts_.departed.first_abnormal() : std::nullopt;
    if (!gone.has_value()) gone = parts_.departed.blocks_agreement(wait, adaptation_->neighbours());
    // Rank 0 cancels a floating agreement that lacks a rank, and NCCL may not need that rank for this call.
    const double waited = static_cast<double>(now_ns() - wait.since_ns) / 1e9;
    if (adaptation_->fails_open() && waited < kSecondsForCancellation) gone.reset();
    if (gone.has_value()) return parts_.control.stop_for(*gone);
    return parts_.waiter.check_timeout(now_ns() - wait.since_ns, "agreement");
  });
  if (!arrival.ok() || arrival->waited) {
    parts_.state.calls().begin_wait(wait.since_ns);
    parts_.state.calls().end_wait(now_ns());
  }
  if (!arrival.ok()) return parts_.control.abandon(arrival.status());
  Telemetry& telemetry = parts_.telemetry;
  telemetry.note(TteEvent::Agreement);
  if (arrival->waited) telemetry.note(TteEvent::Wait);
  if (arrival->changed && telemetry.tracing()) telemetry.trace_context_switch(id, adaptation_->state());
  return arrival->changed;
}

void ContextSync::finish() {
  hosts_ = nullptr;
  if (adaptation_ == nullptr) return;
  const Deadline deadline = Deadline::after(settings::heartbeat_timeout());
  DepartedRanks::AgreementWait wait;
  (void)adaptation_->finish([&] {
    const bool give_up =
        deadline.expired() || parts_.departed.blocks_agreement(wait, adaptation_->neighbours()).has_value();
    return give_up ? Status::timeout("") : parts_.control.check_alive();
  });
}

void ContextSync::close() {
  if (adaptation_ != nullptr) adaptation_->close();
}

}  // namespace theseus
