#include "transport/multirail/sender.h"

#include <algorithm>

#include "base/env.h"

namespace theseus {
namespace {

constexpr uint64_t kSilenceCheckNs = 1'000'000'000;

}  // namespace

RailSender::RailSender(const RailContext& context, Route route, size_t buffer_bytes)
    : route_(std::move(route)),
      throttle_(context, route_.rail, Direction::Egress),
      meter_(flow_counters(route_.identity, route_.rail, route_.host, route_.peer_nic)),
      connection_(context.backend->connect(route_, buffer_bytes, settings::heartbeat_timeout())) {}

Status RailSender::establish() {
  const Result<bool> done = connection_->establish();
  open_ = done.ok() && *done;
  return done.status();
}

Result<Moved> RailSender::send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit) {
  Result<Moved> moved = connection_->send(messages, offset, limit);
  if (moved.ok()) throttle_.charge(moved->bytes);
  return moved;
}

// A timeout in the backend, such as TCP_USER_TIMEOUT, would also end connections whose receiver is merely late to read.
Status RailSender::check_silence(uint64_t now, bool heard_elsewhere, double patience) {
  if (!open_ || now < silence_check_ns_) return {};
  silence_check_ns_ = now + kSilenceCheckNs;
  if (heard_elsewhere || connection_->silent_seconds() <= std::max(patience, settings::heartbeat_timeout())) return {};
  return Status::remote("lost the connection while sending to " + route_.describe() +
                        ": Connection timed out (THESEUS_HEARTBEAT_TIMEOUT)");
}

void RailSender::close() {
  meter_.leave();
  connection_.reset();
  open_ = false;
}

void RailSender::shut_down() {
  if (open_) connection_->shut_down();
}

void RailSender::add_waits(WaitSet& waits, bool sending) const {
  if (connecting() || (open_ && sending && !throttle_.add_wait(waits))) connection_->wait_for_room(waits);
}

}  // namespace theseus
