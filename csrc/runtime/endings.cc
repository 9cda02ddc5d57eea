// What it means for a rank's calls that other ranks have left, and how it tells them of its own end
// (docs/reference/rank-endings.md).
//
// A rank whose call fails for a departure does not fail the communicator for all: it leaves in turn, with the same
// message. So the error spreads along the ranks that wait for each other, and spares those that can still finish.
#include <algorithm>
#include <utility>

#include "base/env.h"
#include "base/os/interrupt.h"
#include "net/process_server.h"
#include "runtime/impl.h"

namespace theseus {
namespace {

// When a job ends its ranks leave within moments of each other, which is no reason to open connections.
constexpr uint64_t kProbeAfterNs = 100'000'000;
// What a rank sent for an agreement before it left has arrived after this time: directly, and by way of other ranks.
constexpr uint64_t kAgreementHopNs = 300'000'000;
constexpr uint64_t kAgreementPathNs = 2'000'000'000;

bool depends_on_every_rank(Collective collective) {
  return collective == Collective::AllReduce || collective == Collective::AllGather ||
         collective == Collective::ReduceScatter || collective == Collective::AllToAll;
}

}  // namespace

Status Communicator::Impl::watch_peers() {
  departures = control_plane->departures();
  Result<std::unique_ptr<PeerMonitor>> opened =
      PeerMonitor::open(id, self->rank(), peers, *control_plane, next_request);
  if (!opened.ok()) return opened.status();
  monitor = std::move(*opened);
  control_plane->on_failure([this](const Status& status) {
    set_failure(status);
    monitor->leave({Departure::Kind::Stopped, status.message()});  // without a hub the others hear of it no other way
  });
  // No rank has finished joining before this one is ready, so until then a departure is a failure.
  departures->listen([this](const Departures::Entry& gone) { set_failure(Status::remote(gone.message)); });
  return {};
}

void Communicator::Impl::tolerate_departures() {
  departures->listen([this](const Departures::Entry& gone) {
    links->withdraw_references(gone.rank);
    if (side_links != nullptr) side_links->withdraw_references(gone.rank);
    someone_left.store(true, std::memory_order_release);
  });
}

Departure Communicator::Impl::own_departure(Departure::Kind kind, const std::string& how) const {
  return {kind, own_rank_name(self->rank()) + " " + how};
}

void Communicator::Impl::announce_departure(const Departure& departure) {
  // While another thread joins, control plane and monitor are not this one's to use.
  if (phase.load(std::memory_order_acquire) == Phase::Joining || monitor == nullptr) return;
  control_plane->leave(departure);
  monitor->leave(departure);
}

void Communicator::Impl::announce_exit(int status) {
  if (phase.load(std::memory_order_acquire) != Phase::Ready || monitor == nullptr) return;
  if (device != nullptr) device->drain(Deadline::after(settings::heartbeat_timeout()));
  const Departure departure =
      own_departure(status == 0 ? Departure::Kind::Orderly : Departure::Kind::Abnormal,
                    "exited with status " + std::to_string(status) + " without destroying its communicator");
  ProcessServer::get().value()->loop().run([&] {
    control_plane->announce_exit(departure);
    monitor->announce_exit(departure);
  });
}

Status Communicator::Impl::stop(const std::string& message, const Status& status) {
  set_failure(status);
  announce_departure({Departure::Kind::Stopped, message});
  return failure_status();
}

void Communicator::stop(const Status& why, const std::string& how) {
  (void)impl_->stop(own_rank_name(rank_) + " " + how, why).ok();
}

Status Communicator::Impl::stop_for(const Departure& cause) {
  return stop(cause.message, Status::remote(cause.message));
}

Status Communicator::Impl::interrupt() {
  if (phase.load(std::memory_order_acquire) == Phase::Joining) aborted.store(true, std::memory_order_release);
  return stop(own_rank_name(self->rank()) + " was interrupted in a call", interrupted_status());
}

Status Communicator::Impl::abandon(const Status& status) {
  Status first = fail(status);
  if (links != nullptr) links->close();
  return first;
}

Departures::Entry Communicator::Impl::main_departure() const {
  return departures->first_abnormal().value_or(departures->at(0));
}

bool Communicator::Impl::lacks_a_rank(const RequestSignature& request) const {
  return depends_on_every_rank(request.collective) && departures->lacks_a_rank(request.request);
}

Status Communicator::Impl::check_awaited(const std::function<void(Awaited&)>& list_awaited, uint64_t waited_ns) {
  // Counted first: a rank that leaves after the look may have done its part in between.
  const size_t known = departures->count();
  Awaited awaited;
  list_awaited(awaited);
  const auto has_left = [&](int rank) {
    std::optional<Departures::Entry> gone = departures->find(rank);
    if (!gone.has_value() && waited_ns > kProbeAfterNs) departures->probe(rank);
    return gone.has_value() && gone->order < known ? gone : std::nullopt;
  };
  for (const int rank : awaited.ranks) {
    if (const auto gone = has_left(rank); gone.has_value()) return stop_for(*gone);
  }
  for (RecvPort* port : awaited.messages) {
    if (const auto gone = has_left(port->peer()); gone.has_value() && links->exhausted(*port)) return stop_for(*gone);
  }
  if (running_tag != nullptr && lacks_a_rank(running_tag->signature)) return stop_for(main_departure());
  return {};
}

Status Communicator::Impl::check_receiver(int peer) {
  if (!someone_left.load(std::memory_order_acquire)) return {};
  const std::optional<Departures::Entry> gone = departures->find(peer);
  return gone.has_value() ? abandon(stop_for(*gone)) : Status();
}

// A call that only sends would succeed as long as the buffers of its connections have room.
Status Communicator::Impl::check_receivers(const CollectiveCall& call) {
  const bool is_root = call.root == self->rank();
  switch (call.collective) {
    case Collective::Reduce:
    case Collective::Gather: return is_root ? Status() : check_receiver(call.root);
    case Collective::Broadcast:
    case Collective::Scatter: return is_root ? check_receiver(main_departure().rank) : Status();
    default: return {};
  }
}

// An agreement needs every rank, but one that has left may have decided it before, and its messages be on their way.
std::optional<Departures::Entry> Communicator::Impl::blocks_agreement(AgreementWait& wait) const {
  if (!someone_left.load(std::memory_order_acquire)) return std::nullopt;
  const uint64_t now = now_ns();
  std::optional<Departures::Entry> cause;
  if (now > std::max(wait.since_ns, departures->at(0).known_ns) + kAgreementPathNs) cause = main_departure();
  for (const int neighbour : adaptation->neighbours()) {
    const std::optional<Departures::Entry> gone = departures->find(neighbour);
    if (gone.has_value() && now > gone->known_ns + kAgreementHopNs) cause = gone;
  }
  // Only at the second time, so that the waiter has looked for messages after the time was up.
  return std::exchange(wait.overdue, cause.has_value()) ? cause : std::nullopt;
}

// After a call, the first poll is about that call, which may have succeeded though a rank is gone.
Status Communicator::Impl::check_lost_ranks() {
  const bool left = someone_left.load(std::memory_order_acquire);
  if (device != nullptr) {
    if (!left) return {};
    const Result<CudaExecution::Unfinished> oldest = device->oldest_unfinished();
    if (!oldest.ok() || oldest->number != 0) return oldest.status();
  }
  if (outcome_due.exchange(false) || !left) return {};
  const std::optional<Departures::Entry> lost = departures->first_abnormal();
  return lost.has_value() ? Status::remote(lost->message) : Status();
}

}  // namespace theseus
