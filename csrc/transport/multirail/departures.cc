#include "transport/multirail/departures.h"

#include "base/clock.h"
#include "base/env.h"

namespace theseus {
namespace {

// A departure travels by way of the hub, and may overtake the hello of a connection that the rank opened before: this
// leaves time for one retransmission.
constexpr uint64_t kLateHelloNs = 300'000'000;

}  // namespace

bool TcpDepartures::excuses(int peer) {
  if (departures_ == nullptr) return false;
  if (has_left(peer)) return true;
  departures_->probe(peer);
  const uint64_t now = now_ns();
  const uint64_t since = broken_since_ns_.try_emplace(peer, now).first->second;
  return static_cast<double>(now - since) < kDepartureNoticeSeconds * 1e9;
}

bool TcpDepartures::exhausted(TcpRecvPort& port, TcpAid* aid, EventLoop& loop) {
  const std::optional<Departures::Entry> gone = departures_ == nullptr ? std::nullopt : departures_->find(port.peer());
  if (!gone.has_value()) return false;
  const uint64_t now = now_ns();
  if (!port.connected()) {
    if (now < gone->known_ns + kLateHelloNs) return false;
    // The watch thread may not have run meanwhile: it needs a turn to accept a connection, and one to read the hello.
    for (int turn = 0; turn < 3; ++turn) loop.run([] {});
  }
  if (aid != nullptr) {
    aid->expect();
    if (!aid->receive(now).ok()) return port.peek() == nullptr;  // nothing more can be read from there
  }
  if (port.peek() != nullptr) return false;
  const bool open = port.open() || (aid != nullptr && aid->receives_from(port.peer()));
  return !open || stalled(port, now);
}

bool TcpDepartures::stalled(const TcpRecvPort& port, uint64_t now) {
  Arrivals& last = arrivals_[&port];
  const uint64_t amount = port.bytes_moved() + port.complete();
  if (last.at_ns == 0 || amount != last.amount) last = {amount, now};
  return static_cast<double>(now - last.at_ns) > settings::heartbeat_timeout() * 1e9;
}

}  // namespace theseus
