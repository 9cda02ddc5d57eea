// What the departures of ranks (net/control/departures.h) mean for the TCP connections of a communicator.
//
// A rank that leaves closes its connections, which is no failure, and what it sent may still be on its way when its
// departure is known.
#pragma once

#include <cstdint>
#include <memory>
#include <unordered_map>

#include "net/control/departures.h"
#include "net/event_loop.h"
#include "transport/multirail/failover.h"
#include "transport/multirail/recv_port.h"

namespace theseus {

class TcpDepartures {
 public:
  // Without it no rank ever leaves.
  void follow(std::shared_ptr<Departures> departures) { departures_ = std::move(departures); }

  bool has_left(int peer) const { return departures_ != nullptr && departures_->find(peer).has_value(); }
  // Whether a broken connection with `peer` is, or may still turn out to be, the result of its departure.
  bool excuses(int peer);
  // Whether the peer has left and no further message can come to `port`. `aid` may be null; `loop` accepts connections.
  bool exhausted(TcpRecvPort& port, TcpAid* aid, EventLoop& loop);

 private:
  // Whether a connection of a rank that has left has brought nothing for the heartbeat timeout.
  bool stalled(const TcpRecvPort& port, uint64_t now);

  struct Arrivals {
    uint64_t amount = 0;  // bytes and messages
    uint64_t at_ns = 0;
  };
  std::shared_ptr<Departures> departures_;
  std::unordered_map<int, uint64_t> broken_since_ns_;
  std::unordered_map<const TcpRecvPort*, Arrivals> arrivals_;
};

}  // namespace theseus
