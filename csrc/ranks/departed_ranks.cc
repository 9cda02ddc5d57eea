#include "ranks/departed_ranks.h"

#include <algorithm>
#include <utility>

namespace theseus {
namespace {

// At the end of a job the ranks leave within moments of each other, which is no reason to open connections.
constexpr uint64_t kProbeAfterNs = 100'000'000;
// The agreement messages that a rank sent before it left have arrived after these times: directly, and through others.
constexpr uint64_t kAgreementHopNs = 300'000'000;
constexpr uint64_t kAgreementPathNs = 2'000'000'000;

bool depends_on_every_rank(Collective collective) {
  return collective == Collective::AllReduce || collective == Collective::AllGather ||
         collective == Collective::ReduceScatter || collective == Collective::AllToAll;
}

}  // namespace

void DepartedRanks::tolerate() {
  departures().listen([this](const Departures::Entry& gone) {
    control_.withdraw_references(gone.rank);
    any_.store(true, std::memory_order_release);
  });
}

std::optional<Departures::Entry> DepartedRanks::first_abnormal() const {
  return any() ? departures().first_abnormal() : std::nullopt;
}

Departures::Entry DepartedRanks::main_departure() const {
  return departures().first_abnormal().value_or(departures().at(0));
}

Status DepartedRanks::check_rank(int rank) {
  if (control_.departures() == nullptr) return {};
  const std::optional<Departures::Entry> gone = departures().find(rank);
  return gone.has_value() ? control_.stop_for(*gone) : Status();
}

Status DepartedRanks::check_collective(const RequestSignature& request) {
  const bool blocked = any() && depends_on_every_rank(request.collective) && departures().lacks_a_rank(request.request);
  return blocked ? control_.stop_for(main_departure()) : Status();
}

Status DepartedRanks::check_awaited(Links& links, const std::function<void(Awaited&)>& list_awaited,
                                    uint64_t waited_ns) {
  // Counted first: a rank that leaves after the listing may have done its part in between.
  const size_t known = departures().count();
  Awaited awaited;
  list_awaited(awaited);
  const auto has_left = [&](int rank) {
    std::optional<Departures::Entry> gone = departures().find(rank);
    if (!gone.has_value() && waited_ns > kProbeAfterNs) departures().probe(rank);
    return gone.has_value() && gone->order < known ? gone : std::nullopt;
  };
  for (const int rank : awaited.ranks) {
    if (const auto gone = has_left(rank); gone.has_value()) return control_.stop_for(*gone);
  }
  for (RecvPort* port : awaited.messages) {
    const auto gone = has_left(port->peer());
    if (gone.has_value() && links.exhausted(*port)) return control_.stop_for(*gone);
  }
  return {};
}

Status DepartedRanks::check_receiver(int peer) {
  if (!any()) return {};
  const Status status = check_rank(peer);
  return status.ok() ? status : control_.abandon(status);
}

// Without this check, a call that only sends would succeed as long as its connections have room.
Status DepartedRanks::check_receivers(const CollectiveCall& call) {
  if (!any() || call.count == 0) return {};
  const bool is_root = call.root == team_.rank;
  switch (call.collective) {
    case Collective::Reduce:
    case Collective::Gather: return is_root ? Status() : check_receiver(call.root);
    case Collective::Broadcast:
    case Collective::Scatter: return is_root ? check_receiver(main_departure().rank) : Status();
    default: return {};
  }
}

// An agreement needs every rank, but a rank may have voted before it left, and its messages may still be in flight.
std::optional<Departures::Entry> DepartedRanks::blocks_agreement(AgreementWait& wait,
                                                                 const std::vector<int>& neighbours) const {
  if (!any()) return std::nullopt;
  const uint64_t now = now_ns();
  std::optional<Departures::Entry> cause;
  if (now > std::max(wait.since_ns, departures().at(0).known_ns) + kAgreementPathNs) cause = main_departure();
  for (const int neighbour : neighbours) {
    const std::optional<Departures::Entry> gone = departures().find(neighbour);
    if (gone.has_value() && now > gone->known_ns + kAgreementHopNs) cause = gone;
  }
  // Only at the second poll, so that the caller has looked for messages after the time was up.
  return std::exchange(wait.overdue, cause.has_value()) ? cause : std::nullopt;
}

}  // namespace theseus
