// The connections of one route, one after the other, with pacing and flow counters: what data ports and spare
// connections have in common.
//
// With RailContext::reconnects, a connection that breaks or stays silent is replaced, with backoff and any number of
// times. Its owner resends what was not delivered.
#pragma once

#include <algorithm>
#include <memory>
#include <optional>
#include <span>
#include <string>

#include "transport/multirail/context.h"
#include "transport/rail/flow_counters.h"

namespace theseus {

class RailSender {
 public:
  static constexpr uint64_t kCheckNs = 50'000'000;  // check() does nothing more often

  // Seconds after which a silent connection is replaced.
  static double silence_limit();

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

  // After an error of these four, the caller closes the connection.
  Status establish();
  Result<Moved> send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit);
  // An error if the connection has broken with bytes undelivered, or if the peer's host has ignored them for too long.
  // A connection is kept for `patience` seconds and, if it cannot be replaced, while the peer is heard on another rail.
  Status check(uint64_t now, bool heard_elsewhere, double patience = 0);
  // An error if the connection has ended while owes_count(), even with nothing undelivered. Costs a system call.
  Status check_idle(uint64_t now);
  // Whether the receiver may not know how much was delivered. Only the next connection tells it (Route::delivered), so
  // one that ends must then be replaced even if there is nothing to send.
  bool owes_count() const { return meter_.handed() > counted_; }

  void close(const Status& why);
  // Begins to connect if the connection is closed, may be replaced, and its backoff has passed.
  void reconnect(uint64_t now);
  void shut_down();
  // Adds what establish() waits for, or send() if there is something to send.
  void add_waits(WaitSet& waits, bool sending) const;

  // For how long, as of the last check, the peer's host has neither taken bytes nor said that it has no room for them.
  uint64_t unheard_ns(uint64_t now) const { return now - std::min(now, heard_at_ns_); }
  // Whether, at the last check, bytes waited only because the receiver had no room.
  bool stalled() const { return open_ && stalled_; }
  // The last failure, for an error message. It names the route.
  std::string last_failure() const { return failure_.ok() ? "cannot reach " + route_.describe() : failure_.message(); }

 private:
  void note_delivery(uint64_t now);

  const RailContext& context_;
  Route route_;
  const size_t buffer_bytes_;
  Throttle throttle_;
  FlowMeter meter_;
  std::unique_ptr<SendConnection> connection_;  // null: closed
  bool open_ = false;
  bool stalled_ = false;
  bool shut_down_ = false;
  Status failure_;  // the last one
  uint64_t heard_at_ns_ = 0;
  uint64_t acknowledged_ = 0;     // bytes, by then
  uint64_t silent_since_ns_ = 0;  // 0: the peer answers
  uint64_t counted_ = 0;          // delivered bytes that the receiver knows of
  uint64_t opened_at_ns_ = 0;     // of a connection that replaces another
  uint64_t check_at_ns_ = 0;
  uint64_t establish_at_ns_ = 0;
  uint64_t reconnect_at_ns_ = 0;
  uint64_t backoff_ns_ = 0;
};

}  // namespace theseus
