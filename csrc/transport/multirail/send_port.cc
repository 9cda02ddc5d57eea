#include "transport/multirail/send_port.h"

#include <algorithm>
#include <array>
#include <utility>

namespace theseus {
namespace {

constexpr double kSendBufferSeconds = 0.004;
// Where each NIC must be busy all the time, as under a healed plan, a connection needs two whole messages in flight
// (the kernel doubles the size). Slow connections get less, so that together they do not overrun a NIC's queue.
constexpr double kBusySendBuffer = 128 << 10;
constexpr double kBusySendBufferSeconds = 0.024;
// A buffer changes by at least one such part. Connections share a full NIC in proportion to their buffers, so one that
// stays too small ends a call late. But the momentary rate changes too often for a system call at each small step.
constexpr size_t kFineBufferSteps = 32;
constexpr size_t kCoarseBufferSteps = 4;

constexpr uint64_t kSampleNs = 5'000'000;
constexpr uint64_t kDrainSampleNs = 1'000'000;  // the sooner the end of a backlog is seen, the less idle time counts
constexpr uint64_t kWindowFullSampleNs = 500'000;
constexpr uint64_t kBacklogBytes = 32 << 10;
// With this much retained, a sample is cheaper than a new slot: a recently used one is still in the cache.
constexpr uint64_t kSampleMessages = 8;
constexpr uint64_t kSampleBytes = 32 << 10;

constexpr uint64_t kBytesCopiedInAPoll = 16 << 10;

// A chunk is what a port sends in one turn on the rail.
constexpr uint64_t kChunkNs = 1'000'000;
constexpr double kMinChunk = 32 << 10;
constexpr double kMaxChunk = 256 << 10;
constexpr double kFirstChunk = 128 << 10;
constexpr uint64_t kFitChunkNs = 100'000'000;
// A backend that has taken nothing for this long waits for the peer, not for the rail: others need not yield to it.
constexpr uint64_t kStuckNs = 20'000'000;
// After so long without a check the process was not running, and has not tried the network.
constexpr uint64_t kPauseNs = 5'000'000'000;

}  // namespace

RailSendPort::RailSendPort(const RailContext& context, Route route, BackgroundProgress& owner, EgressTurn& turn,
                           bool failover, size_t max_buffer)
    : context_(context),
      owner_(owner),
      turn_(turn),
      failover_(failover),
      max_buffer_(max_buffer),
      window_(context.slots, context.slot_bytes, retains()),
      sender_(context, std::move(route), context.paced() ? kMinSendBuffer : max_buffer) {
  set_peer(sender_.route().peer);
  set_remote();
  connect_some();
}

MessageSlot* RailSendPort::next_slot(size_t bytes) {
  owner_.reclaim();
  const auto slots_taken = [this] { return posted() - window_.handed_over() >= static_cast<uint64_t>(slots()); };
  if (slots_taken()) {
    if (!sender_.throttle().queued() && !deferred()) send_some();
    if (slots_taken()) return nullptr;
  }
  if (window_.full()) {
    const uint64_t now = context_.now();
    if (now >= retry_at_ns_) sample(now);
    retry_at_ns_ = now + kWindowFullSampleNs;
    if (window_.full()) return nullptr;
  }
  if (window_.needs_allocation() && worth_sampling()) sample(context_.now());
  MessageSlot* const slot = window_.reserve(bytes);
  if (slot == nullptr) fail_for_memory();
  return slot;
}

bool RailSendPort::worth_sampling() const {
  const uint64_t retained = window_.handed_over() - window_.acknowledged();
  return retained >= kSampleMessages || (retained > 0 && meter().handed() - meter().acknowledged() >= kSampleBytes);
}

void* RailSendPort::acquire(size_t bytes) {
  const MessageSlot* const slot = next_slot(bytes);
  return slot == nullptr ? nullptr : slot->payload().data;
}

void RailSendPort::append(size_t bytes) {
  MessageHeader& header = window_.commit(bytes);
  header.mark = turn_.urgency().mark;
  load_ = request_load_;
  if (tag_ != nullptr) {
    header.signature_hash = tag_->hash;
    header.signature = tag_->signature;
  }
}

void RailSendPort::commit(size_t bytes) {
  append(bytes);
  // A backend that refused the message before need not be asked again for each new one.
  if ((posted() - window_.handed_over() == 1 || !meter().backlogged()) && !deferred()) send_some();
}

bool RailSendPort::post_reference(const void* data, size_t bytes) {
  MessageSlot* const slot = next_slot(0);
  if (slot == nullptr) return false;
  slot->borrow(context_.memory.payload(data, bytes));
  // A full message is rarely the last, and one system call takes several faster than one each. They go when the slots
  // are taken, or at the next progress().
  bytes == slot_bytes() && !slot->registered() ? append(bytes) : commit(bytes);
  return true;
}

bool RailSendPort::recall(uint64_t ticket, Recall when) {
  owner_.reclaim();
  if (!window_.borrows_below(ticket)) return true;
  if (window_.handed_over() < ticket && !meter().backlogged() && (when == Recall::Now || !deferred())) send_some();
  // A connection that was lost since may have had a receiver that has all and has left.
  if (when == Recall::WhenSent && window_.handed_over() < ticket && window_.never_handed_over()) return false;
  if (window_.acknowledged() < window_.handed_over()) sample(context_.now());  // cheaper than a copy
  if (when == Recall::WhenSent && !window_.has_registered()) await_delivery(ticket);
  if (sender_.open() && window_.nic_reads_below(ticket)) {
    // A NIC completes a write sooner than it is copied, unless the receiver has no room.
    if (when == Recall::WhenSent && !sender_.connection().stalled_by_receiver()) return false;
    if (!sender_.connection().try_detach()) return false;
  }
  if (window_.own_payloads(ticket)) return true;
  fail_for_memory();
  return false;
}

// Polls for at most as long as copying the undelivered payloads would take.
void RailSendPort::await_delivery(uint64_t ticket) {
  if (context_.paced()) return;
  const uint64_t polls = (meter().handed() - meter().acknowledged()) / kBytesCopiedInAPoll;
  for (uint64_t poll = 0; poll < polls && sender_.open() && window_.borrows_below(ticket); ++poll)
    sample(context_.now());
}

void RailSendPort::fail_for_memory() { fail(Status::system("no memory for messages to " + route().describe())); }

void RailSendPort::shut_down() {
  if (sender_.open() && window_.nic_reads_below(posted())) sender_.connection().detach();
  if (!window_.own_payloads(posted())) fail_for_memory();
  sender_.shut_down();
}

uint64_t RailSendPort::released() {
  owner_.reclaim();
  if (window_.has_registered() && window_.acknowledged() < window_.handed_over()) sample(context_.now());
  return window_.has_borrowed() ? window_.acknowledged() : window_.ever_handed_over();
}

Status RailSendPort::progress() {
  owner_.reclaim();
  advance();
  return status_;
}

bool RailSendPort::advance() {
  const uint64_t before = meter().handed();
  if (busy()) send_some();
  return meter().handed() != before;
}

void RailSendPort::connect_some() {
  if (!status_.ok()) return;
  if (const Status established = sender_.establish(); !established.ok()) {
    // A local error on the only rail, which has never worked, is a wrong setting rather than an outage.
    const bool may_pass = context_.reconnects && (established.code() == Code::RemoteError || route().generation > 0);
    lose(established, !failover_ && !may_pass);
  }
  if (sender_.open()) lost_ = {};
  if (sender_.open() && context_.offers_always) sender_.connection().expect_offers();
  // Full buffers on a slow NIC delay acknowledgements for so long that failover would take its paths for dead.
  if (failover_) fit_buffer(0, 0);
}

void RailSendPort::send_some() {
  if (sender_.connecting()) connect_some();
  if (sender_.open() && status_.ok()) {
    sender_.connection().set_mark(turn_.urgency().mark);
    for (bool more = true; more && window_.sendable();) more = send_chunk();
  }
  // Yielding to more urgent traffic is no backlog: it says nothing about the rail.
  if (sender_.open() && window_.sendable() && !meter().backlogged() && !turn_.yields()) {
    sender_.meter().begin_backlog(context_.now());
  }
}

// True if more may be sent at once.
bool RailSendPort::send_chunk() {
  Throttle& throttle = sender_.throttle();
  if (!turn_.takes_part()) [[likely]] {
    const size_t limit = throttle.allowance();
    return limit > 0 && send_once(limit);
  }
  const uint64_t now = context_.now();
  if (!turn_.may_go(now, context_.paced() ? throttle.quantum_ns() : kChunkNs)) return false;
  if (!context_.paced()) fit_chunk(now);
  const size_t limit = context_.paced() ? throttle.allowance() : chunk_bytes_;
  if (limit == 0) return false;
  const uint64_t before = meter().handed();
  const bool more = send_once(limit);
  if (meter().handed() != before) {
    turn_.went(now);
    full_since_ns_ = 0;
  }
  if (!more && full_since_ns_ == 0) full_since_ns_ = now;
  return more;
}

// One call of the backend. True if it took all that it was offered.
bool RailSendPort::send_once(size_t limit) {
  std::array<OutgoingMessage, SendConnection::kMaxBatch> messages;
  const SendWindow::Batch batch = window_.next_batch(messages, limit);
  if (batch.count == 0) return false;
  const Result<Moved> moved = sender_.send({messages.data(), batch.count}, batch.offset, limit);
  if (!moved.ok()) {
    lose(moved.status(), !retains() || moved.status().code() != Code::RemoteError);
    return false;
  }
  if (moved->bytes > 0) sender_.meter().handed_over(moved->bytes, window_.on_sent(moved->bytes));
  detach_if_requested();
  return moved->more;
}

bool RailSendPort::waits_for_rail(uint64_t now) const {
  return sender_.open() && status_.ok() && window_.sendable() && !stalled_ &&
         (full_since_ns_ == 0 || now < full_since_ns_ + kStuckNs);
}

// Urgent messages cannot overtake what the backend holds, so a chunk is what the rail carries in kChunkNs. A connection
// with little to send looks slower than it is, so the estimate decays slowly.
void RailSendPort::fit_chunk(uint64_t now) {
  if (now < fit_chunk_at_ns_) return;
  fit_chunk_at_ns_ = now + kFitChunkNs;
  const double seen = sender_.connection().delivery_rate() * kChunkNs / 1e9;
  const double wanted = std::max(seen, chunk_bytes_ == 0 ? kFirstChunk : 0.75 * static_cast<double>(chunk_bytes_));
  const auto chunk = static_cast<size_t>(std::clamp(wanted, kMinChunk, kMaxChunk));
  if (chunk == chunk_bytes_) return;
  chunk_bytes_ = chunk;
  sender_.connection().limit_unsent(chunk);
}

void RailSendPort::fit_buffer(double rate, double steady_rate) {
  if (!sender_.open() || context_.paced()) return;
  const auto most = static_cast<double>(max_buffer_);
  const double least = std::clamp<double>(steady_rate * kBusySendBufferSeconds, kMinSendBuffer, kBusySendBuffer);
  const auto wanted = static_cast<size_t>(std::clamp(rate * kSendBufferSeconds, least, most));
  const size_t change = std::max(wanted, buffer_bytes_) - std::min(wanted, buffer_bytes_);
  const bool follows_steady_rate = rate * kSendBufferSeconds <= least;
  if (change < buffer_bytes_ / (follows_steady_rate ? kFineBufferSteps : kCoarseBufferSteps)) return;
  buffer_bytes_ = wanted;
  sender_.connection().limit_undelivered(wanted);
}

void RailSendPort::sample(uint64_t now) {
  sample_at_ns_ = now + (pending() && !turn_.yields() ? kSampleNs : kDrainSampleNs);
  if (!sender_.open()) return;
  const std::optional<uint64_t> undelivered = sender_.connection().undelivered_bytes();
  if (!undelivered.has_value()) return;
  if (*undelivered == 0) {
    stalled_ = false;
  } else if (!context_.paced() && now >= stall_checked_ns_ + kSampleNs) {
    const bool stalled = sender_.connection().stalled_by_receiver();
    if (stalled && stalled_) stalled_ns_ += now - stall_checked_ns_;
    stalled_ = stalled;
    stall_checked_ns_ = now;
  }
  // The backend may have taken everything while the NIC still has most of it to send.
  if (*undelivered >= kBacklogBytes) sender_.meter().begin_backlog(now);
  sender_.meter().sample(now, *undelivered, stalled_ns_, window_.sendable() && !turn_.yields());
  if (!by_receipt()) window_.on_delivered(window_.sent_bytes() - (meter().handed() - meter().acknowledged()));
  detach_if_requested();
}

bool RailSendPort::awaits_delivery() {
  const auto is_undelivered = [this] {
    return failover_ ? window_.acknowledged() != posted() : meter().acknowledged() != meter().handed();
  };
  if (is_undelivered()) sample(context_.now());
  return is_delivery_awaited_ = status_.ok() && is_undelivered();
}

bool RailSendPort::in_flight() const {
  return sender_.open() && (window_.undelivered_bytes() > 0 || window_.sendable());
}

void RailSendPort::add_to(PathSample& sample) const {
  sample.acknowledged += meter().acknowledged();
  sample.arrived += window_.arrived_bytes();
  sample.in_flight += window_.undelivered_bytes();
  if (!turn_.yields()) sample.in_flight += window_.waiting_bytes();
  sample.stalled_ns += stalled_ns_;
  sample.backlogged |= meter().backlogged();
}

void RailSendPort::update(void (SendWindow::*transition)(uint64_t), uint64_t sequence) {
  (window_.*transition)(sequence);
  detach_if_requested();
}

void RailSendPort::on_receipt(const Receipt& receipt) {
  if (window_.on_receipt(receipt) && by_receipt()) window_.on_delivered(receipt.read);
  detach_if_requested();
}

void RailSendPort::detach_if_requested() {
  if (window_.take_detach_request() && sender_.open()) sender_.connection().detach();
}

// An open connection with nothing undelivered may be waiting for its turn on the rail, or for a receipt.
bool RailSendPort::waits_for_network() const {
  if (window_.acknowledged() == posted()) return false;
  const bool idle = sender_.open() && meter().acknowledged() == meter().handed();
  const bool held_back = window_.sendable() && (turn_.yields() || turn_.held() || context_.paced());
  return !idle || !(held_back || (by_receipt() && !pending()));
}

void RailSendPort::check_connection(uint64_t now, bool heard_elsewhere) {
  if (!status_.ok()) return;
  const bool moved = std::exchange(awaited_, window_.acknowledged()) != window_.acknowledged();
  const bool paused = now > std::exchange(checked_at_ns_, now) + kPauseNs;
  if (!waits_for_network()) {
    waiting_since_ns_ = 0;
  } else if (waiting_since_ns_ == 0 || moved || paused) {
    waiting_since_ns_ = now;
  }
  // Once other rails have delivered everything, a plan that avoids this one may send the peer nothing more, so no rail
  // hears of it. A connection that cannot be replaced must outlast that.
  if (window_.acknowledged() == posted() && !context_.reconnects) return;
  // The kernel keeps what no rail has delivered. Spare connections or TCP's retries find the end of an outage.
  const bool has_undelivered = window_.acknowledged() != posted();
  const bool is_kept = context_.reconnects ? context_.like_plain_tcp && has_undelivered : !failover_;
  const Status checked = sender_.check(now, heard_elsewhere, is_kept ? context_.patience : 0);
  if (!checked.ok()) lose(checked, !retains());
  if (lost()) sender_.reconnect(now);
}

void RailSendPort::check_idle(uint64_t now) {
  const Status checked = status_.ok() ? sender_.check_idle(now) : Status();
  if (checked.ok()) return;
  lose(checked, /*fatal=*/false);
  if (!unsettled()) idle_at_ = posted();
}

void RailSendPort::lose(const Status& reason, bool fatal) {
  lost_ = reason;
  if (fatal) status_ = reason;
  sample(context_.now());
  sender_.close(reason);
  window_.on_connection_lost();
  buffer_bytes_ = chunk_bytes_ = 0;
  fit_chunk_at_ns_ = full_since_ns_ = 0;
  stalled_ = false;
}

void RailSendPort::add_waits(WaitSet& waits) const {
  if (!status_.ok()) return;
  const bool sendable = sender_.open() && window_.sendable();
  sender_.add_waits(waits, sendable && !turn_.held());
  if (window_.acknowledged() != posted()) waits.until(context_.now() + RailSender::kCheckNs);
  if (sendable && turn_.held()) {
    waits.until(turn_.recheck_ns());
  } else if (sender_.open() && !sendable && window_.full()) {
    waits.until(retry_at_ns_);
  } else if (window_.has_registered() || is_delivery_awaited_) {  // the caller waits for the acknowledgement
    waits.until(sample_at_ns_);
    if (sender_.open()) sender_.connection().wait_for_delivery(waits);
  }
}

}  // namespace theseus
