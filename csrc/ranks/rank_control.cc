#include "ranks/rank_control.h"

#include "base/os/interrupt.h"
#include "bootstrap/process_server.h"

namespace theseus {
namespace {

// A rank may be paused between the rendezvous and the control plane. Its kernel then still accepts connections.
Patience patience_with(const Team& team, const Deadline& deadline) {
  std::vector<std::vector<Address>> servers;
  if (team.rank == 0) {
    for (const Peer& peer : team.peers) servers.push_back(server_of(team.peers[0], peer));
  }
  // Without the cancel flag of `deadline`, which the hub may outlive.
  return {[servers = std::move(servers), end = Deadline::after(deadline.remaining())](int rank) {
    constexpr double kConnectSeconds = 0.02;
    if (end.expired()) return false;
    const auto socket = Socket::connect_any(servers[static_cast<size_t>(rank)], Deadline::after(kConnectSeconds));
    return socket.status().code() != Code::RemoteError;
  }};
}

std::vector<std::vector<Address>> listeners_for_hub(const Team& team) {
  std::vector<std::vector<Address>> listeners;
  if (team.rank == 0) {
    for (const Peer& peer : team.peers) listeners.push_back(listeners_of(team.peers[0], peer));
  }
  return listeners;
}

}  // namespace

Status RankControl::connect(const Deadline& deadline, const std::atomic<uint64_t>& next_request) {
  const Peer& own = team_.peers[static_cast<size_t>(team_.rank)];
  Result<std::unique_ptr<ControlPlane>> plane = ControlPlane::connect(
      team_.id, team_.rank, team_.ranks, listeners_of(own, team_.peers[0]), deadline,
      own.patience > 0 ? std::optional(patience_with(team_, deadline)) : std::nullopt, listeners_for_hub(team_));
  if (!plane.ok()) return plane.status();
  plane_ = std::move(*plane);
  departures_ = plane_->departures();
  Result<std::unique_ptr<PeerMonitor>> monitor =
      PeerMonitor::open(team_.id, team_.rank, team_.peers, *plane_, next_request);
  if (!monitor.ok()) return monitor.status();
  monitor_ = std::move(*monitor);
  plane_->on_failure([this](const Status& status) {
    state_.set_failure(status);
    monitor_->leave({Departure::Kind::Stopped, status.message()});  // the only way to the others if the hub is gone
  });
  // Not fail(): that may wait for a GPU's proxy, which may be waiting for the links that the caller has borrowed.
  departures_->on_failure([this](const Status& status) {
    if (!state_.failed() && !state_.aborted()) plane_->fail(status);
  });
  // No rank finishes joining before this one is ready, so until then a departure is a failure.
  departures_->listen([this](const Departures::Entry& gone) { state_.set_failure(Status::remote(gone.message)); });
  return {};
}

void RankControl::close() {
  if (plane_ == nullptr) return;
  departures_->on_failure(nullptr);
  plane_->close();
  departures_->listen(nullptr);
  monitor_.reset();
}

void RankControl::close_links() {
  for (Links* links : {team_.links.get(), second_links_.load()}) {
    if (links != nullptr) links->close();
  }
}

void RankControl::withdraw_references(int rank) {
  for (Links* links : {team_.links.get(), team_.side_links.get(), second_links_.load()}) {
    if (links != nullptr) links->withdraw_references(rank);
  }
}

Status RankControl::fail(const Status& status) {
  state_.set_failure(status);
  if (plane_ != nullptr && !state_.aborted()) plane_->fail(state_.failure());
  return state_.failure();
}

Status RankControl::abandon(const Status& status) {
  Status first = fail(status);
  close_links();
  return first;
}

Status RankControl::stop(const std::string& message, const Status& status) {
  state_.set_failure(status);
  announce({Departure::Kind::Stopped, message});
  return state_.failure();
}

Status RankControl::interrupt() {
  if (state_.phase() == Phase::Joining) state_.abort();
  return stop(own_rank_name(team_.rank) + " was interrupted in a call", interrupted_status());
}

Status RankControl::check_alive() {
  if (state_.failed()) return state_.failure();
  return poll_interrupt() ? interrupt() : Status();
}

Status RankControl::revoke() {
  if (state_.phase() == Phase::Finalized) return Status::argument("this communicator was finalized");
  if (revoked_here_.exchange(true)) return Status::argument("this communicator was revoked before");
  const Status status = Status::usage("this communicator was revoked by rank " + std::to_string(team_.rank));
  state_.set_failure(status);
  if (state_.phase() == Phase::Ready && plane_ != nullptr) plane_->fail(status, /*revocation=*/true);
  return {};
}

bool RankControl::revoked() const {
  return state_.phase() == Phase::Ready && (revoked_here_.load() || (plane_ != nullptr && plane_->revoked()));
}

Status RankControl::derivable() const {
  THESEUS_TRY(state_.stamp().check());
  return revoked() ? Status() : state_.usable();
}

void RankControl::announce_departure(Departure::Kind kind, const std::string& how) {
  announce({kind, own_rank_name(team_.rank) + " " + how});
}

void RankControl::announce(const Departure& departure) {
  // During the join, the control plane and the monitor belong to the joining thread.
  if (state_.phase() == Phase::Joining || monitor_ == nullptr) return;
  plane_->leave(departure);
  monitor_->leave(departure);
}

void RankControl::announce_exit(int exit_status, const Status& earlier) {
  if (monitor_ == nullptr) return;
  Departure departure{exit_status == 0 ? Departure::Kind::Orderly : Departure::Kind::Abnormal,
                      own_rank_name(team_.rank) + " exited with status " + std::to_string(exit_status) +
                          " without destroying its communicator"};
  if (!earlier.ok() && !state_.failed()) departure.message.append(kEarlierFailure).append(earlier.message());
  ProcessServer::get().value()->loop().run([&] {
    plane_->announce_exit(departure);
    monitor_->announce_exit(departure);
  });
}

void RankControl::report_waiting(const SignatureTag* tag) {
  if (plane_ == nullptr) return;
  if (tag == nullptr) return plane_->set_progress(0, 0);
  plane_->set_progress(tag->signature.request, tag->hash, describe(tag->signature));
}

// A rank that does not answer leaves the control plane out of step, so the communicator cannot go on.
Result<std::vector<std::string>> RankControl::exchange(const std::string& blob, const Deadline& deadline) {
  if (plane_ == nullptr) return std::vector<std::string>{blob};
  Result<std::vector<std::string>> all = plane_->all_gather(blob, state_.until_failed(deadline));
  if (all.ok()) return all;
  if (was_interrupted()) return abandon(interrupt());
  const bool departed = all.status().code() == Code::RemoteError && departures_->count() > 0;
  return abandon(departed ? stop(all.status().message(), all.status()) : all.status());
}

}  // namespace theseus
