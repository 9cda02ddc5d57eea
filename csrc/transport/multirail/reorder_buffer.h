// The messages of one receive port, handed out in sequence order and each once. No clock and no I/O.
//
// With failover, messages also come over spare connections: out of order, and sometimes twice. The ring only lets the
// next messages arrive while one is consumed, so it is shorter than the sender's window.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <vector>

#include "transport/multirail/slot.h"

namespace theseus {

class ReorderBuffer final : public MessageSink {
 public:
  // `route` names the sender in errors. Without `failover`, a gap is an error.
  ReorderBuffer(const Route& route, int slots, size_t slot_bytes, bool failover);

  // Not ok after a malformed message, or when memory ran out.
  const Status& status() const { return status_; }

  // --- The port's user.

  uint64_t complete() const { return complete_; }  // messages that have arrived without a gap
  uint64_t released() const { return released_; }
  bool empty() const { return complete_ == released_; }
  // The oldest message, unless empty(). Null if it cannot be copied to the GPU that its buffer is on.
  const MessageSlot* front();
  void pop();

  struct PostedBuffer {
    Payload memory;
    size_t capacity = 0;

    bool holds(const MessageHeader& header) const { return capacity > 0 && header.bytes <= capacity; }
  };
  // As RecvPort::post_buffer().
  void post_buffer(const PostedBuffer& buffer) { posted_.push_back(buffer); }
  // The messages below have had their post_buffer().
  uint64_t posted() const { return released_ + posted_.size(); }
  // Of a message that has not begun to arrive; else empty.
  PostedBuffer unfilled_buffer(uint64_t sequence) const;
  // No posted buffer is accessed any more, and no message is handed out.
  void drop_buffers();

  // --- The port's own connection.

  // Without reading ahead, a message begins only if it is awaited or has a buffer. It is then still in the cache when
  // it is used, and does not miss a buffer that is about to be posted.
  void set_reading_ahead(bool ahead) { reading_ahead_ = ahead; }
  bool has_room() const override {
    return status_.ok() && !full() && early_.size() < kMaxEarly &&
           (reading_ahead_ || empty() || buffer_of(complete_).capacity > 0);
  }
  Payload begin_message(const MessageHeader& header) override;
  void end_message() override;
  // The message that had begun will not end.
  void abandon_message() { incoming_ = nullptr; }
  Mark last_mark() const { return last_mark_; }
  // Another connection follows. It may repeat messages.
  void resume() { resumed_ = true; }
  // The highest MessageHeader::resumed_at so far.
  uint64_t resumed_at() const { return resumed_at_; }
  // Moves early messages into the ring, where pop() has made room.
  void fill_ring();

  // --- Spare connections.

  // Whether the own connection is receiving this message just now. It must stop before insert() is given a copy.
  bool receiving(uint64_t sequence) const { return incoming_ != nullptr && incoming_->header().sequence == sequence; }
  Status insert(MessageSlot message);
  // Bit i: message complete() + 1 + i has arrived.
  uint64_t early_mask() const;

 private:
  // The own connection is not read beyond this. A sender's window cannot run so far past a message that it has yet to
  // resend, which may come last on that connection.
  static constexpr size_t kMaxEarly = 256;

  PostedBuffer buffer_of(uint64_t sequence) const {
    return sequence >= released_ && sequence < posted() ? posted_[sequence - released_] : PostedBuffer();
  }
  bool full() const { return complete_ - released_ >= ring_.size(); }
  MessageSlot& at(uint64_t sequence) { return ring_[sequence % ring_.size()]; }
  bool valid(const MessageHeader& header) const;
  bool duplicate(uint64_t sequence) const { return sequence < complete_ || early_.contains(sequence); }
  Status malformed() const;

  const Route& route_;
  const size_t slot_bytes_;
  const bool failover_;
  Status status_;
  std::vector<MessageSlot> ring_;
  uint64_t complete_ = 0;
  uint64_t released_ = 0;
  std::map<uint64_t, MessageSlot> early_;  // complete messages beyond a gap or beyond the ring
  MessageSlot* incoming_ = nullptr;        // what the own connection fills: a slot of the ring, or incoming_early_
  MessageSlot incoming_early_;
  std::deque<PostedBuffer> posted_;  // for the messages from released_ on
  uint64_t resumed_at_ = 0;
  bool resumed_ = false;
  bool dropped_ = false;
  bool reading_ahead_ = true;
  Mark last_mark_;
};

}  // namespace theseus
