#include "transport/multirail/send_window.h"

#include <algorithm>
#include <bit>

namespace theseus {
namespace {

constexpr size_t kMaxRetained = 256;  // messages; a power of two

}  // namespace

SendWindow::SendWindow(int slots, size_t slot_bytes, bool failover)
    : slot_bytes_(slot_bytes),
      failover_(failover),
      ring_(failover ? kMaxRetained : std::bit_ceil(static_cast<size_t>(slots))) {}

MessageSlot* SendWindow::reserve(size_t bytes) {
  MessageSlot& slot = at(posted_).slot;
  if (!slot.valid()) slot = take_free_slot();
  return slot.reserve(bytes, slot_bytes_) ? &slot : nullptr;
}

MessageSlot SendWindow::take_free_slot() {
  if (free_.empty()) return {};
  MessageSlot slot = std::move(free_.back());
  free_.pop_back();
  return slot;
}

bool SendWindow::borrows_below(uint64_t end) const {
  for (uint64_t sequence = acked_; borrowed_ > 0 && sequence < end; ++sequence) {
    if (at(sequence).slot.borrowed()) return true;
  }
  return false;
}

bool SendWindow::nic_reads_below(uint64_t end) const {
  for (uint64_t sequence = acked_; registered_ > 0 && sequence < end; ++sequence) {
    if (at(sequence).slot.registered() && begun(sequence)) return true;
  }
  return false;
}

bool SendWindow::own_payloads(uint64_t end) {
  for (uint64_t sequence = acked_; borrowed_ > 0 && sequence < end; ++sequence) {
    MessageSlot& slot = at(sequence).slot;
    if (!slot.borrowed() || slot.payload().device() != nullptr) continue;
    MessageSlot own = take_free_slot();
    if (!own.copy(slot, slot_bytes_).ok()) return false;
    count_returned(slot);
    free_.push_back(std::exchange(slot, std::move(own)));
  }
  settle();
  return true;
}

void SendWindow::count_returned(const MessageSlot& slot) {
  borrowed_ -= slot.borrowed() ? 1 : 0;
  registered_ -= slot.registered() ? 1 : 0;
}

MessageHeader& SendWindow::commit(size_t bytes) {
  MessageSlot& slot = at(posted_).slot;
  borrowed_ += slot.borrowed() ? 1 : 0;
  registered_ += slot.registered() ? 1 : 0;
  MessageHeader& header = slot.set_header({});
  header.bytes = static_cast<uint32_t>(bytes);
  header.sequence = posted_++;
  return header;
}

SendWindow::Batch SendWindow::next_batch(std::span<OutgoingMessage> out, size_t limit) {
  while (next_ != posted_ && offset_ == 0 && at(next_).flags != 0) ++next_;  // spare connections have these
  Batch batch{0, tail_.valid() ? tail_offset_ : offset_};
  size_t bytes = 0;
  const auto add = [&](const MessageSlot& slot) {
    bytes += slot.length() - (batch.count == 0 ? batch.offset : 0);
    if (sent_ == resumed_at_ && batch.count == 0) slot.header().resumed_at = resumed_at_;
    out[batch.count] = slot.outgoing();
    out[batch.count++].copy = paused_;
  };
  if (tail_.valid()) add(tail_);
  uint64_t most = paused_ ? static_cast<uint64_t>(allowance_) : UINT64_MAX;
  for (uint64_t sequence = next_; sequence != posted_ && batch.count < out.size() && bytes < limit && most > 0;
       ++sequence) {
    if (at(sequence).flags != 0 && sequence != next_) continue;
    add(at(sequence).slot);
    --most;
  }
  return batch;
}

size_t SendWindow::on_sent(size_t bytes) {
  sent_ += bytes;
  if (tail_.valid()) {
    const size_t rest = std::min(bytes, tail_.length() - tail_offset_);
    tail_offset_ += rest;
    bytes -= rest;
    if (tail_offset_ == tail_.length()) free_.push_back(std::move(tail_));
  }
  bool partly_sent = offset_ > 0;
  offset_ += bytes;
  size_t completed = 0;
  for (; next_ != posted_; ++next_) {
    Entry& entry = at(next_);
    if (entry.flags != 0 && !partly_sent) continue;
    const size_t length = entry.slot.length();
    if (offset_ < length) break;
    offset_ -= length;
    entry.flags |= kSent;
    entry.taken = true;
    entry.end = sent_ - offset_;
    ++completed;
    partly_sent = false;
    if (allowance_ > 0) --allowance_;
  }
  settle();
  return completed;
}

void SendWindow::on_delivered(uint64_t bytes) {
  delivered_ = std::max(delivered_, std::min(bytes, sent_));
  settle();
}

void SendWindow::on_connection_lost() {
  tail_ = {};
  offset_ = 0;
  for (uint64_t sequence = acked_; sequence != posted_; ++sequence) at(sequence).flags &= static_cast<uint8_t>(~kSent);
  handed_ = acked_;
  next_ = acked_;
  lost_bytes_ += undelivered_bytes();
  resumed_at_ = delivered_ = sent_;
  settle();
}

uint64_t SendWindow::waiting_bytes() const {
  uint64_t bytes = 0;
  for (uint64_t sequence = next_; sequence != posted_; ++sequence) {
    if (at(sequence).flags == 0) bytes += at(sequence).slot.length();
  }
  return bytes;
}

// Advances handed_ and acked_, and frees the slots of acknowledged messages.
void SendWindow::settle() {
  while (handed_ != posted_ &&
         ((at(handed_).flags & (kSent | kResent | kArrived)) != 0 || handed_ < receipt_complete_)) {
    ++handed_;
  }
  ever_handed_ = std::max(ever_handed_, handed_);
  while (ever_handed_ != posted_ && at(ever_handed_).taken) ++ever_handed_;
  for (; acked_ != handed_; ++acked_) {
    Entry& entry = at(acked_);
    const bool registered = entry.slot.registered();
    const bool sent = (entry.flags & kSent) != 0;
    const bool delivered = sent && ((!failover_ && !registered) || entry.end <= delivered_);
    if (!delivered && (entry.flags & kArrived) == 0 && acked_ >= receipt_complete_) break;
    if (delivered) delivered_messages_ = acked_ + 1;
    const bool nic_reads = registered && begun(acked_) && !delivered;
    if (acked_ == next_ && !pass_over(entry)) break;
    count_returned(entry.slot);
    detach_ |= nic_reads;
    if (entry.slot.valid()) free_.push_back(std::move(entry.slot));
    entry.end = 0;
    entry.flags = 0;
    entry.taken = false;
  }
}

// Moves the own connection past a message that has arrived over another rail. False if there is no memory for its tail;
// the message is then retained until the connection has sent it.
bool SendWindow::pass_over(Entry& entry) {
  if (offset_ > 0) {
    if (!entry.slot.borrowed()) {
      tail_ = std::move(entry.slot);
    } else if (!tail_.copy(entry.slot, slot_bytes_).ok()) {
      return false;
    }
    tail_offset_ = std::exchange(offset_, 0);
  }
  ++next_;
  return true;
}

void SendWindow::pause(bool paused, int allowance) {
  paused_ = paused;
  allowance_ = std::max(allowance, offset_ > 0 ? 1 : 0);
}

std::optional<uint64_t> SendWindow::next_to_resend(Resend which) const {
  const uint64_t end = std::min(posted_, resend_end());
  for (uint64_t sequence = acked_; sequence < end; ++sequence) {
    const uint8_t flags = at(sequence).flags;
    if ((flags & (kAssigned | kResent | kArrived)) != 0) continue;
    if (which == Resend::All || (!begun(sequence) && (which == Resend::Waiting || sequence < next_))) return sequence;
  }
  return std::nullopt;
}

void SendWindow::mark(uint64_t sequence, Flag flag) {
  if (!retained(sequence)) return;
  at(sequence).flags |= flag;
  at(sequence).taken = true;
  settle();
}

void SendWindow::unassign(uint64_t sequence) {
  if (has_arrived(sequence)) return;
  at(sequence).flags &= static_cast<uint8_t>(~(kAssigned | kResent));
  handed_ = std::min(handed_, sequence);
  settle();
}

bool SendWindow::on_receipt(const Receipt& receipt) {
  if (receipt.complete > posted_ || receipt.released > receipt.complete) return false;
  receipt_complete_ = std::max(receipt_complete_, receipt.complete);
  receipt_released_ = std::max(receipt_released_, receipt.released);
  for (uint64_t early = receipt.early; early != 0; early &= early - 1) {
    const uint64_t sequence = receipt.complete + 1 + static_cast<uint64_t>(std::countr_zero(early));
    if (retained(sequence)) at(sequence).flags |= kArrived;
  }
  settle();
  return true;
}

}  // namespace theseus
