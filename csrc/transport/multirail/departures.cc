#include "transport/multirail/departures.h"

#include "base/env.h"

namespace theseus {
namespace {

// A departure travels by way of the hub, and may overtake a connection that the rank opened before. This leaves time
// for one retransmission.
constexpr uint64_t kLateConnectionNs = 300'000'000;

}  // namespace

bool RailDepartures::explains_failure(int peer) {
  if (departures_ == nullptr) return false;
  if (has_left(peer)) return true;
  departures_->probe_broken(peer);
  const uint64_t now = context_.now();
  const uint64_t since = broken_since_ns_.try_emplace(peer, now).first->second;
  return static_cast<double>(now - since) < kDepartureNoticeSeconds * 1e9;
}

bool RailDepartures::exhausted(RailRecvPort& port, FailoverReceiver& spares) {
  const std::optional<Departures::Entry> gone = departures_ == nullptr ? std::nullopt : departures_->find(port.peer());
  if (!gone.has_value()) return false;
  const uint64_t now = context_.now();
  if (!port.connected() && now < gone->known_ns + kLateConnectionNs) return false;
  const bool was_open = port.open();
  if (!was_open) context_.backend->flush_arrivals();
  (void)port.progress();  // finds a later connection; MultiRail reports a failure
  spares.expect_data();
  if (!spares.progress(now).ok()) return port.peek() == nullptr;  // nothing more can be read from them
  if (port.peek() != nullptr) return false;
  return !(was_open || port.open() || spares.receives_from(port.peer())) || stalled(port, now);
}

bool RailDepartures::stalled(const RailRecvPort& port, uint64_t now) {
  LastProgress& last = last_progress_[&port];
  const uint64_t amount = port.bytes_read() + port.receipt().complete;
  if (last.at_ns == 0 || amount != last.amount) last = {amount, now};
  // A spare connection on a dead rail never ends, and a plain socket would not wait for it.
  const bool patient = context_.like_plain_tcp && port.open();
  const double seconds = std::max(settings::heartbeat_timeout(), patient ? context_.patience : 0);
  return static_cast<double>(now - last.at_ns) > seconds * 1e9;
}

}  // namespace theseus
