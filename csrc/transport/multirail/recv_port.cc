#include "transport/multirail/recv_port.h"

#include <algorithm>

namespace theseus {
namespace {

constexpr size_t kPacedRecvBuffer = 256 << 10;
constexpr size_t kRecvBuffer = 512 << 10;
constexpr uint64_t kInUseNs = 1'000'000;
// A message that comes over another rail costs the own connection its offers, and more such messages tend to follow.
constexpr uint64_t kNoOffersNs = 2'000'000'000;

}  // namespace

RailRecvPort::RailRecvPort(const RailContext& context, Route route, BackgroundProgress& owner, bool failover)
    : context_(context),
      owner_(owner),
      route_(std::move(route)),
      throttle_(context, route_.rail, Direction::Ingress),
      buffer_(route_, context.slots, context.slot_bytes, failover) {
  set_peer(route_.peer);
  set_remote();
}

const Message* RailRecvPort::peek() {
  owner_.reclaim();
  deferred_ = context_.threaded && buffer_.empty() && message_.bytes >= context_.smallest_deferred() && open();
  if (buffer_.empty() && !deferred_ && !throttle_.queued()) {
    buffer_.set_reading_ahead(context_.paced());
    receive_some();
    buffer_.set_reading_ahead(true);
  }
  if (buffer_.empty()) {
    if (connected() && !other_rail_ && status_.ok() && !open() && (!context_.reconnects || connection_->end()->ok())) {
      status_ = Status::remote("rank " + std::to_string(route_.peer) + " (" + route_.host +
                               ") closed its connection on rail " + std::to_string(route_.rail) +
                               " while a message from it was awaited, and no reason has arrived; see its own error: a "
                               "rank that receives nothing gives up after THESEUS_HEARTBEAT_TIMEOUT");
    }
    return nullptr;
  }
  const MessageSlot* const slot = buffer_.front();
  if (slot == nullptr) return nullptr;
  message_ = {slot->payload().data, slot->header().bytes, slot->header().signature_hash, MessageKind::Copied};
  return &message_;
}

Status RailRecvPort::fetch(void* /*dst*/, size_t /*offset*/, size_t /*bytes*/) {
  return Status::internal("a message from another host cannot be fetched from its sender's memory");
}

void RailRecvPort::post_buffer(void* data, size_t bytes) {
  owner_.reclaim();
  buffer_.post_buffer({context_.memory.payload(data, bytes), bytes});
  if (connected()) offer_buffers();
}

void RailRecvPort::offer_buffers() {
  if (offer_from_ns_ != 0 && context_.now() >= offer_from_ns_) offer_from_ns_ = 0;
  for (offered_ = std::max(offered_, buffer_.released()); offered_ < buffer_.posted(); ++offered_) {
    const ReorderBuffer::PostedBuffer buffer = buffer_.unfilled_buffer(offered_);
    if (buffer.memory.region != nullptr && offer_from_ns_ == 0) {
      connection_->offer(offered_, buffer.memory, buffer.capacity);
    } else if (context_.offers_always) {
      connection_->offer(offered_, {}, 0);
    }
  }
}

bool RailRecvPort::in_use(uint64_t now) {
  if (std::exchange(released_seen_, buffer_.released()) != buffer_.released()) in_use_until_ns_ = now + kInUseNs;
  return now < in_use_until_ns_;
}

void RailRecvPort::shut_down() {
  if (buffer_.posted() == buffer_.released()) return;
  if (connected()) {
    connection_->withdraw_offers();
    connection_->discard_message();
  }
  buffer_.drop_buffers();
}

RequestSignature RailRecvPort::peer_signature() {
  owner_.reclaim();
  const MessageHeader& header = buffer_.front()->header();
  RequestSignature signature = header.signature;
  signature.request = (header.signature_hash - base_hash(signature)) * kRequestFactorInverse;
  return signature;
}

Status RailRecvPort::progress() {
  owner_.reclaim();
  advance();
  return status();
}

void RailRecvPort::advance() {
  receive_some();
  if (context_.reconnects && connected()) follow_reconnections();
}

// What the sender counts as delivered has arrived before the successor did, so an empty read after that is the end.
void RailRecvPort::follow_reconnections() {
  for (;;) {
    if (successor_ == nullptr) successor_ = accept();
    if (successor_ == nullptr || !receive_some()) return;
    buffer_.abandon_message();
    buffer_.resume();
    connection_ = std::move(successor_);
    read_before_ = bytes_read_;
    receive_some();
  }
}

bool RailRecvPort::receive_deferred() {
  deferred_ = false;
  receive_some();
  return !buffer_.empty() || !open();
}

std::unique_ptr<RecvConnection> RailRecvPort::accept() {
  const uint64_t arrivals = context_.backend->arrivals();
  if (arrivals == arrivals_seen_) return nullptr;
  std::unique_ptr<RecvConnection> next = context_.backend->accept(route_.peer, route_.rail, route_.channel,
                                                                  context_.paced() ? kPacedRecvBuffer : kRecvBuffer);
  if (next == nullptr) arrivals_seen_ = arrivals;  // else another may wait behind it
  return next;
}

// True if the connection has nothing more to give for now, although there is room.
bool RailRecvPort::receive_some() {
  buffer_.fill_ring();
  if (!connected()) {
    connection_ = accept();
    if (!connected()) return false;
    offer_buffers();
  }
  bool drained = false;
  for (bool more = true; more && status_.ok() && buffer_.status().ok();) {
    const size_t limit = throttle_.allowance();
    const Moved moved = connection_->receive(buffer_, limit);
    throttle_.charge(moved.bytes);
    bytes_read_ += moved.bytes;
    more = moved.more;
    drained = limit > 0 && moved.bytes == 0;
  }
  connection_->set_mark(buffer_.last_mark());
  if (const Status* const end = connection_->end(); end != nullptr && !end->ok() && lost_.ok()) on_end(*end);
  return drained && (connection_->inside_message() || buffer_.has_room());
}

void RailRecvPort::on_end(const Status& reason) {
  if (context_.reconnects) return buffer_.abandon_message();
  lost_ = Status(reason.code(), "lost the connection from " + route_.describe() + ": " + reason.message());
  buffer_.abandon_message();
  set_other_rail(other_rail_);
}

void RailRecvPort::set_other_rail(bool available) {
  other_rail_ = available;
  if (!available && status_.ok()) status_ = lost_;
}

Status RailRecvPort::insert(MessageSlot message) {
  // The own connection may carry the message too, and its late write must not land in a buffer that was handed out.
  if (connected()) connection_->withdraw_offers();
  offer_from_ns_ = context_.now() + kNoOffersNs;
  if (buffer_.receiving(message.header().sequence)) {
    connection_->discard_message();
    buffer_.abandon_message();
  }
  return buffer_.insert(std::move(message));
}

Receipt RailRecvPort::receipt() const {
  return {.rail = static_cast<uint32_t>(route_.pair),
          .channel = static_cast<uint32_t>(route_.channel),
          .complete = buffer_.complete(),
          .released = buffer_.released(),
          .early = buffer_.early_mask(),
          .read = buffer_.resumed_at() + bytes_read_ - read_before_};
}

bool RailRecvPort::readable() const {
  return open() && status_.ok() && buffer_.status().ok() && (connection_->inside_message() || buffer_.has_room());
}

void RailRecvPort::add_waits(WaitSet& waits) const {
  if (!readable() || throttle_.add_wait(waits)) return;
  successor_ == nullptr ? connection_->wait_for_data(waits) : waits.until(0);
}

}  // namespace theseus
