#include "transport/multirail/reorder_buffer.h"

#include <algorithm>
#include <utility>

namespace theseus {
namespace {

constexpr int kMaxRecvSlots = 4;
constexpr uint64_t kMaxGap = 1 << 20;  // messages; other rails fill gaps, so real ones are short
constexpr size_t kMaxInserted = 4096;  // messages that wait behind a gap

}  // namespace

ReorderBuffer::ReorderBuffer(const Route& route, int slots, size_t slot_bytes, bool failover)
    : route_(route),
      slot_bytes_(slot_bytes),
      failover_(failover),
      ring_(static_cast<size_t>(std::min(slots, kMaxRecvSlots))) {}

const MessageSlot* ReorderBuffer::front() {
  MessageSlot& slot = at(released_);
  if (dropped_) return nullptr;
  const PostedBuffer buffer = buffer_of(released_);
  if (slot.borrowed() || !buffer.holds(slot.header())) [[likely]]
    return &slot;
  // The message came before its buffer was posted, or over another rail.
  if (Status copied = copy_payload(buffer.memory, slot.payload(), slot.header().bytes); !copied.ok()) {
    status_ = std::move(copied);
    return nullptr;
  }
  slot.borrow(buffer.memory);
  return &slot;
}

ReorderBuffer::PostedBuffer ReorderBuffer::unfilled_buffer(uint64_t sequence) const {
  return duplicate(sequence) || receiving(sequence) ? PostedBuffer() : buffer_of(sequence);
}

void ReorderBuffer::drop_buffers() {
  if (status_.ok()) status_ = Status::usage("the connection from " + route_.describe() + " is closed");
  dropped_ = true;
  posted_.clear();
  incoming_ = nullptr;
}

void ReorderBuffer::pop() {
  ++released_;
  if (!posted_.empty()) posted_.pop_front();
}

bool ReorderBuffer::valid(const MessageHeader& header) const {
  return header.magic == MessageHeader::kMagic && header.kind == MessageHeader::kMessage &&
         header.bytes <= slot_bytes_ &&
         (failover_ ? header.sequence < complete_ + kMaxGap
                    : header.sequence == complete_ || (resumed_ && header.sequence < complete_));
}

Status ReorderBuffer::malformed() const {
  return Status::internal("malformed message from " + route_.describe() + ": expected message " +
                          std::to_string(complete_) + " of at most " + std::to_string(slot_bytes_) +
                          " bytes; check that all ranks run the same version of the library");
}

Payload ReorderBuffer::begin_message(const MessageHeader& header) {
  if (!valid(header)) {
    status_ = malformed();
    return {};
  }
  last_mark_ = header.mark;
  resumed_at_ = std::max(resumed_at_, header.resumed_at);
  if (duplicate(header.sequence)) return {};
  const bool in_order = header.sequence == complete_;
  const PostedBuffer buffer = buffer_of(header.sequence);
  const bool in_place = buffer.holds(header);
  MessageSlot& slot = in_order ? at(complete_) : incoming_early_;
  if (!slot.reserve(in_place ? 0 : header.bytes, slot_bytes_)) {
    status_ = Status::system("no memory for messages from " + route_.describe());
    return {};
  }
  if (in_place) slot.borrow(buffer.memory);
  slot.set_header(header);
  incoming_ = &slot;
  return slot.payload();
}

void ReorderBuffer::end_message() {
  if (std::exchange(incoming_, nullptr) == &incoming_early_) {
    const uint64_t sequence = incoming_early_.header().sequence;
    early_.emplace(sequence, std::move(incoming_early_));
  } else {
    ++complete_;
  }
  fill_ring();
}

void ReorderBuffer::fill_ring() {
  while (!early_.empty() && early_.begin()->first == complete_ && !full()) {
    at(complete_++) = std::move(early_.begin()->second);
    early_.erase(early_.begin());
  }
}

Status ReorderBuffer::insert(MessageSlot message) {
  if (!valid(message.header()) || early_.size() > kMaxInserted) return malformed();
  const uint64_t sequence = message.header().sequence;
  if (duplicate(sequence)) return {};
  early_.emplace(sequence, std::move(message));
  fill_ring();
  return {};
}

uint64_t ReorderBuffer::early_mask() const {
  uint64_t mask = 0;
  for (const auto& [sequence, message] : early_) {
    if (sequence > complete_ && sequence - complete_ <= 64) mask |= uint64_t{1} << (sequence - complete_ - 1);
  }
  return mask;
}

}  // namespace theseus
