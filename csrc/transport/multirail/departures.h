// What the departures of ranks (bootstrap/control/departures.h) mean for connections between hosts.
//
// A rank that leaves closes its connections, which is no failure. What it sent may still be in flight when its
// departure is known.
#pragma once

#include <cstdint>
#include <memory>
#include <unordered_map>

#include "bootstrap/control/departures.h"
#include "transport/multirail/failover_receiver.h"
#include "transport/multirail/recv_port.h"

namespace theseus {

class RailDepartures {
 public:
  // Null `departures`: no rank ever leaves.
  RailDepartures(const RailContext& context, std::shared_ptr<Departures> departures)
      : context_(context), departures_(std::move(departures)) {}

  Departures* get() const { return departures_.get(); }
  bool has_left(int peer) const { return departures_ != nullptr && departures_->find(peer).has_value(); }
  // Whether a broken connection with `peer` is, or may still turn out to be, the result of its departure.
  bool explains_failure(int peer);
  // Whether the peer has left and no further message can come to `port`.
  bool exhausted(RailRecvPort& port, FailoverReceiver& spares);

 private:
  // Whether the port has received nothing for as long as an outage may last.
  bool stalled(const RailRecvPort& port, uint64_t now);

  struct LastProgress {
    uint64_t amount = 0;  // bytes and messages
    uint64_t at_ns = 0;
  };
  const RailContext& context_;
  const std::shared_ptr<Departures> departures_;
  std::unordered_map<int, uint64_t> broken_since_ns_;
  std::unordered_map<const RailRecvPort*, LastProgress> last_progress_;
};

}  // namespace theseus
