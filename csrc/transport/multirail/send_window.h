// The messages of one send port, from commit until their memory is free. No clock and no I/O.
//
// Messages have sequence numbers. They go out in order on the port's own connection, unless failover gives one to a
// spare connection. With failover, a message is retained until it has arrived, so that another rail or the next
// connection can resend it; the backend's buffer bounds how much that is. A payload in registered memory is always
// retained so. Slots are reused last in, first out, while they are still in the cache.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "transport/multirail/slot.h"

namespace theseus {

class SendWindow {
 public:
  SendWindow(int slots, size_t slot_bytes, bool failover);

  // --- The port's user.

  // acknowledged() <= handed_over() <= posted()
  uint64_t posted() const { return posted_; }
  uint64_t handed_over() const { return handed_; }  // a backend has taken all messages below, whole
  uint64_t acknowledged() const { return acked_; }  // all messages below need no memory any more
  // Whether some message has never been handed over. Unlike handed_over(), this ignores lost connections.
  bool never_handed_over() const { return ever_handed_ != posted_; }
  uint64_t ever_handed_over() const { return ever_handed_; }
  bool has_borrowed() const { return borrowed_ > 0; }
  bool has_registered() const { return registered_ > 0; }
  // Of the messages below `end`: whether one has its payload in the caller's memory, and whether a NIC may read that.
  bool borrows_below(uint64_t end) const;
  bool nic_reads_below(uint64_t end) const;
  // Copies those payloads, unless they are on a GPU. False if there is no memory.
  bool own_payloads(uint64_t end);
  bool full() const { return posted_ - acked_ == ring_.size(); }
  bool needs_allocation() const { return !at(posted_).slot.valid() && free_.empty(); }
  // The slot of the next message, unless the window is full(). Null if there is no memory.
  MessageSlot* reserve(size_t bytes);
  // Appends that message, and returns its header with length and sequence number filled in.
  MessageHeader& commit(size_t bytes);

  // --- The port's own connection.

  struct Batch {
    size_t count = 0;
    size_t offset = 0;  // bytes of the first message that were sent before
  };
  bool sendable() const { return tail_.valid() || (next_ != posted_ && !(paused_ && allowance_ == 0)); }
  // Fills `out` with the messages to send next, until they hold `limit` bytes.
  Batch next_batch(std::span<OutgoingMessage> out, size_t limit);
  // The connection took `bytes` of that batch. Returns how many messages that completed.
  size_t on_sent(size_t bytes);
  // The first `bytes` that the port's connections took have arrived, or were lost with an earlier one.
  void on_delivered(uint64_t bytes);
  // The connection broke: all that has not arrived needs another rail, or the next connection.
  void on_connection_lost();
  // Whether the present connection has taken this retained message whole.
  bool is_sent(uint64_t sequence) const { return (at(sequence).flags & kSent) != 0; }
  uint64_t sent_bytes() const { return sent_; }
  uint64_t undelivered_bytes() const { return sent_ - delivered_; }
  uint64_t arrived_bytes() const { return delivered_ - lost_bytes_; }
  // Of the messages that wait for this connection.
  uint64_t waiting_bytes() const;
  bool has_tail() const { return tail_.valid(); }
  // True once after a registered payload was freed that the connection may still read (SendConnection::detach).
  bool take_detach_request() { return std::exchange(detach_, false); }

  // --- Failover.

  // While paused, the own connection begins at most `allowance` more messages.
  void pause(bool paused, int allowance = 0);
  bool paused() const { return paused_; }
  // Which messages to resend: those that the own connection has skipped, also those that it has not begun, or all.
  enum class Resend { Skipped, Waiting, All };
  // The oldest of them that no spare connection has, and for which the receiver has room.
  std::optional<uint64_t> next_to_resend(Resend which) const;
  const MessageSlot& message(uint64_t sequence) const { return at(sequence).slot; }
  void assign(uint64_t sequence) { at(sequence).flags |= kAssigned; }  // a spare connection will carry it
  void on_resent(uint64_t sequence) { mark(sequence, kResent); }       // that one's backend has taken it whole
  void on_arrived(uint64_t sequence) { mark(sequence, kArrived); }     // and has delivered it
  void unassign(uint64_t sequence);                                    // it may never arrive that way
  bool has_arrived(uint64_t sequence) const { return !retained(sequence) || (at(sequence).flags & kArrived) != 0; }
  // False, with no effect, if the receipt is impossible.
  bool on_receipt(const Receipt& receipt);
  // As far as is known, the receiver has no room for all that is posted.
  bool receiver_full() const { return posted_ > resend_end(); }

 private:
  enum Flag : uint8_t { kSent = 1, kAssigned = 2, kResent = 4, kArrived = 8 };  // kSent: on the own connection, whole
  struct Entry {
    MessageSlot slot;
    uint64_t end = 0;  // kSent: the connection's bytes up to the end of this message
    uint8_t flags = 0;
    bool taken = false;  // by some backend, whole; this outlasts the connection
  };
  static constexpr uint64_t kMaxOvertaking = 16;  // messages that may run ahead of the receiver on other rails

  Entry& at(uint64_t sequence) { return ring_[sequence & (ring_.size() - 1)]; }
  const Entry& at(uint64_t sequence) const { return ring_[sequence & (ring_.size() - 1)]; }
  bool retained(uint64_t sequence) const { return sequence >= acked_ && sequence < posted_; }
  uint64_t resend_end() const { return std::max(receipt_released_, delivered_messages_) + kMaxOvertaking; }
  bool begun(uint64_t sequence) const {
    return (at(sequence).flags & kSent) != 0 || (sequence == next_ && offset_ > 0);
  }
  MessageSlot take_free_slot();
  void count_returned(const MessageSlot& slot);
  void mark(uint64_t sequence, Flag flag);
  void settle();
  bool pass_over(Entry& entry);

  const size_t slot_bytes_;
  const bool failover_;
  std::vector<Entry> ring_;
  std::vector<MessageSlot> free_;
  uint64_t posted_ = 0;
  uint64_t handed_ = 0;
  uint64_t ever_handed_ = 0;  // each message below has been handed over at some time
  uint64_t acked_ = 0;
  size_t borrowed_ = 0;    // retained messages with a borrowed payload
  size_t registered_ = 0;  // those of them in registered memory
  // The own connection: acked_ <= next_ <= posted_.
  uint64_t next_ = 0;                // it has sent or skipped all messages below
  size_t offset_ = 0;                // bytes of next_ that it has taken
  uint64_t sent_ = 0;                // bytes
  uint64_t delivered_ = 0;           // bytes
  uint64_t lost_bytes_ = 0;          // of delivered_
  uint64_t resumed_at_ = 0;          // sent_ when the last connection broke
  uint64_t delivered_messages_ = 0;  // one past the last message that it has delivered
  // A partly sent message that has arrived over another rail: the connection still needs the rest to stay in step.
  MessageSlot tail_;
  size_t tail_offset_ = 0;
  bool detach_ = false;
  bool paused_ = false;
  int allowance_ = 0;
  uint64_t receipt_released_ = 0;
  uint64_t receipt_complete_ = 0;
};

}  // namespace theseus
