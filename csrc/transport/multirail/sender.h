// A backend's send connection with pacing and flow counters: what data ports and spare connections have in common.
#pragma once

#include <memory>
#include <optional>
#include <span>

#include "transport/multirail/context.h"
#include "transport/rail/flow_counters.h"

namespace theseus {

class RailSender {
 public:
  // Begins to connect.
  RailSender(const RailContext& context, Route route, size_t buffer_bytes);

  const Route& route() const { return route_; }
  FlowMeter& meter() { return meter_; }
  const FlowMeter& meter() const { return meter_; }
  Throttle& throttle() { return throttle_; }

  bool connecting() const { return connection_ != nullptr && !open_; }
  bool open() const { return open_; }
  // Only while open().
  SendConnection& connection() const { return *connection_; }

  // After an error of these three, the caller closes the connection.
  Status establish();
  Result<Moved> send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit);
  // An error if the peer's host has ignored retransmissions for the heartbeat timeout, and for `patience` seconds.
  // While it is heard on another rail, this one may still recover. Checks once a second.
  Status check_silence(uint64_t now, bool heard_elsewhere, double patience = 0);

  void close();
  void shut_down();
  // Adds what establish() waits for, or send() if there is something to send.
  void add_waits(WaitSet& waits, bool sending) const;

 private:
  const Route route_;
  Throttle throttle_;
  FlowMeter meter_;
  std::unique_ptr<SendConnection> connection_;  // null: closed
  bool open_ = false;
  uint64_t silence_check_ns_ = 0;
};

}  // namespace theseus
