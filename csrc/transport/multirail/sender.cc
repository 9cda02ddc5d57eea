#include "transport/multirail/sender.h"

#include <algorithm>
#include <utility>

#include "base/env.h"
#include "base/log.h"

namespace theseus {
namespace {

// Of the heartbeat timeout. A firewall may have forgotten a silent connection, and its successor needs time too.
constexpr double kSilentFraction = 0.25;
constexpr uint64_t kMinReconnectBackoffNs = 10'000'000;
constexpr uint64_t kMaxReconnectBackoffNs = 500'000'000;
// A dead rail is tried for the rest of the job, which must not cost a system call in every poll.
constexpr uint64_t kEstablishAgainNs = 1'000'000;

}  // namespace

RailSender::RailSender(const RailContext& context, Route route, size_t buffer_bytes)
    : context_(context),
      route_(std::move(route)),
      buffer_bytes_(buffer_bytes),
      throttle_(context, route_.rail, Direction::Egress),
      meter_(flow_counters(route_.identity, route_.rail, route_.host, route_.peer_nic)),
      connection_(context.backend->connect(route_, buffer_bytes, settings::heartbeat_timeout())) {}

double RailSender::silence_limit() { return kSilentFraction * settings::heartbeat_timeout(); }

Status RailSender::establish() {
  if (route_.generation > 0) {
    const uint64_t now = context_.now();
    if (now < establish_at_ns_) return {};
    establish_at_ns_ = now + kEstablishAgainNs;
    opened_at_ns_ = now;
  }
  const Result<bool> done = connection_->establish();
  open_ = done.ok() && *done;
  if (open_ && route_.generation > 0) THESEUS_INFO(kLogNet, "reconnected to %s", route_.describe().c_str());
  return done.status();
}

Result<Moved> RailSender::send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit) {
  Result<Moved> moved = connection_->send(messages, offset, limit);
  if (moved.ok()) throttle_.charge(moved->bytes);
  return moved;
}

// A timeout in the backend, such as TCP_USER_TIMEOUT, would also end connections whose receiver is merely late to read.
Status RailSender::check(uint64_t now, bool heard_elsewhere, double patience) {
  note_delivery(now);
  if (!open_ || now < check_at_ns_) return {};
  check_at_ns_ = now + kCheckNs;
  const bool undelivered = meter_.acknowledged() != meter_.handed() && connection_->undelivered_bytes() != 0;
  if (undelivered) THESEUS_TRY(connection_->status());
  // The backend's silence may include a time in which nothing was sent, so it is timed here.
  const bool silent = undelivered && connection_->silent_seconds() > 0;
  stalled_ = undelivered && !silent && connection_->stalled_by_receiver();
  if (stalled_) heard_at_ns_ = now;
  if (!silent) {
    silent_since_ns_ = 0;
    return {};
  }
  if (silent_since_ns_ == 0) silent_since_ns_ = now;
  const double limit = std::max(patience, context_.reconnects ? silence_limit() : settings::heartbeat_timeout());
  if (static_cast<double>(now - silent_since_ns_) <= limit * 1e9 || (heard_elsewhere && !context_.reconnects))
    return {};
  return Status::remote("lost the connection while sending to " + route_.describe() + ": Connection timed out" +
                        (context_.reconnects ? "" : " (THESEUS_HEARTBEAT_TIMEOUT)"));
}

Status RailSender::check_idle(uint64_t now) {
  if (!open_ || shut_down_ || !owes_count()) return {};
  if (connection_->has_ended()) return Status::remote("lost the connection to " + route_.describe());
  // A proxy that has kept a connection for so long has passed its hello on.
  if (static_cast<double>(now - opened_at_ns_) > settings::heartbeat_timeout() * 1e9) counted_ = route_.delivered;
  return {};
}

void RailSender::note_delivery(uint64_t now) {
  if (std::exchange(acknowledged_, meter_.acknowledged()) == meter_.acknowledged()) return;
  heard_at_ns_ = now;
  silent_since_ns_ = backoff_ns_ = 0;
  stalled_ = false;
  failure_ = {};
}

void RailSender::close(const Status& why) {
  if (open_) THESEUS_INFO(kLogNet, "%s", why.message().c_str());
  const uint64_t now = context_.now();
  note_delivery(now);
  failure_ = why;
  backoff_ns_ = std::clamp(2 * backoff_ns_, kMinReconnectBackoffNs, kMaxReconnectBackoffNs);
  reconnect_at_ns_ = now + backoff_ns_;
  silent_since_ns_ = 0;
  stalled_ = false;
  meter_.lose();
  if (context_.reconnects && connection_ != nullptr) connection_->abort();
  connection_.reset();
  open_ = false;
}

void RailSender::reconnect(uint64_t now) {
  if (connection_ != nullptr || !context_.reconnects || shut_down_ || now < reconnect_at_ns_) return;
  ++route_.generation;
  route_.delivered = meter_.acknowledged();
  connection_ = context_.backend->connect(route_, buffer_bytes_, settings::heartbeat_timeout());
}

void RailSender::shut_down() {
  shut_down_ = true;
  if (open_) connection_->shut_down();
}

void RailSender::add_waits(WaitSet& waits, bool sending) const {
  if (connecting() || (open_ && sending && !throttle_.add_wait(waits))) connection_->wait_for_room(waits);
}

}  // namespace theseus
