// Connections through the shared segment of a host.
//
// Memory order: the sender writes payload and head of a MessageLine, then `sequence` with release; the receiver reads
// `sequence` with acquire, so that it sees all that was written before. The receiver reads a slot, then publishes
// `released` with release; the sender reads it with acquire before it writes the slot again.
//
// The two directions between a pair of ranks trade slots: a rank keeps the slot that it has just read for its own next
// message, and gives the sender a free one. Its cache holds that slot already, so the data crosses between the cores
// once and not twice, which halves the time where they share no cache. Each direction always has slots() of them.
#pragma once

#include <algorithm>
#include <array>
#include <cstring>
#include <vector>

#include "transport/port.h"
#include "transport/shm/doorbell.h"
#include "transport/shm/segment.h"
#include "transport/shm/store_choice.h"

namespace theseus {

// What a sender needs to know to pass memory by reference to one peer.
struct ReferencePolicy {
  bool same_process = false;   // plain pointers
  bool shared_memory = false;  // buffers from mem_alloc
  bool cross_memory = false;   // process_vm_readv is permitted
  // Between these cross_memory pays: below, a system call costs more than a copy; above, two cores copying through
  // the slots move more than one core copying alone.
  size_t smallest_remote = 0;
  size_t largest_remote = 0;
};

// The slots of both directions between two ranks, numbered alike at both ends.
class PairSlots {
 public:
  PairSlots(Segment& segment, int channel, int one, int other);
  // Whatever the number, it is one of them.
  uint8_t* operator[](uint32_t slot) const {
    return bases_[slot / kMaxSlots % 2] + stride_ * std::min(slot % kMaxSlots, last_);
  }

 private:
  std::array<uint8_t*, 2> bases_;  // at first the lower rank's to send in, and the higher rank's
  size_t stride_;
  uint32_t last_;
};

class ShmSendPort final : public SendPort {
 public:
  ShmSendPort(Segment& segment, int channel, int src, int dst, const ReferencePolicy& policy);

  size_t slot_bytes() const override { return slot_bytes_; }
  int slots() const override { return static_cast<int>(slots_); }
  void set_tag(const SignatureTag& tag) override { tag_ = &tag; }

  void* acquire(size_t bytes) override {
    if (posted_ - released_seen_ >= kLines && !credit()) return nullptr;
    return bytes <= kInlineBytes ? control_.lines[position_].payload : acquire_place(bytes);
  }
  void fill(void* room, const void* data, size_t bytes) override;
  void commit(size_t bytes) override {
    if (bytes <= kInlineBytes) return publish(bytes, MessageKind::Copied);
    commit_place(bytes, bytes >= kSmallestTraded);
  }
  void commit_to_share(size_t bytes) override { bytes <= kInlineBytes ? commit(bytes) : commit_place(bytes, false); }

  bool can_reference(const void* data, size_t bytes, size_t total) const override;
  bool post_reference(const void* data, size_t bytes) override;
  bool recall(uint64_t ticket, Recall /*when*/) override { return released() >= ticket; }

  bool can_share(const SendPort& other, uint64_t ticket) const override {
    return other.shared_memory() == &segment_ && static_cast<const ShmSendPort&>(other).entry_of(ticket) < slots_;
  }
  bool share(SendPort& other, uint64_t ticket, size_t bytes) override;
  // Further channels have a mapping of their own, which a reference cannot point into.
  const void* shared_memory() const override { return channel_ < kShmChannels ? &segment_ : nullptr; }

  uint64_t posted() const override { return posted_; }
  uint64_t released() override {
    released_seen_ = control_.released.load(std::memory_order_acquire);
    return released_seen_;
  }
  void list_blockers(std::vector<int>& ranks) override;
  Status progress() override { return {}; }

  // Takes `slot` for one of the next messages and returns a free one. Returns `slot` if it has no use for it.
  uint8_t trade(uint8_t slot);

  // For shorter messages, trading costs as many cache misses as it saves.
  static constexpr size_t kSmallestTraded = 4 << 10;

 private:
  // A message of another port that lies in a slot of this one.
  struct Pin {
    ShmSendPort* port;
    uint64_t ticket;
  };

  bool credit() { return posted_ - released() < kLines; }
  // Of messages longer than a line.
  void* acquire_place(size_t bytes);
  void commit_place(size_t bytes, bool may_trade);
  bool free_since(uint64_t ticket) { return released_seen_ >= ticket || released() >= ticket; }
  // Makes the start of the next cell or slot the sender's while there is time; the next message is likely as long.
  void claim(const uint8_t* place, size_t bytes);
  // The entry whose slot holds message number `ticket` for other ports; slots_ where there is none.
  uint32_t entry_of(uint64_t ticket) const;
  // Whether the slot of this entry may be written.
  bool reclaim(uint32_t entry);
  bool unpinned(uint32_t entry);
  void publish(size_t bytes, MessageKind kind);

  Segment& segment_;
  int channel_;
  ConnectionControl& control_;
  RankPage& receiver_;
  PairSlots memory_;
  uint8_t* cells_;
  const SignatureTag* tag_ = nullptr;
  uint64_t posted_ = 0;
  uint64_t released_seen_ = 0;
  uint32_t position_ = 0;  // posted_ modulo kLines
  uint32_t entry_ = 0;     // of ring_: the next to be filled
  uint32_t cell_ = 0;      // likewise
  uint32_t slots_;
  uint32_t slot_bytes_;
  uint8_t ring_[kMaxSlots] = {};      // this direction's slots, in the order of their use
  uint32_t offered_ = 0;              // bit per entry whose slot the receiver may have traded
  uint32_t cached_ = 0;               // entries from entry_ on that trade() has filled
  bool uses_slots_ = false;           // else a trade would only touch more memory
  uint64_t tickets_[kMaxSlots] = {};  // by entry: number of the last message in it
  uint64_t cell_tickets_[kCells] = {};
  uint32_t recorded_[kLines] = {};  // by line: base hash of the signature recorded there
  uint32_t pinned_ = 0;             // bit per entry that has pins
  std::vector<Pin> pins_[kMaxSlots];
  ReferencePolicy policy_;
  StoreChoice stores_;
};

class ShmRecvPort final : public RecvPort {
 public:
  ShmRecvPort(Segment& segment, int channel, int src, int dst);
  // `reverse`: the same rank's port to the sender, on this channel. One thread at a time uses the two.
  void trade_with(ShmSendPort& reverse) { reverse_ = &reverse; }

  const Message* peek() override {
    if (peeked_) return withdrawn() ? nullptr : &message_;
    MessageLine& line = control_.lines[position_];
    if (line.sequence.load(std::memory_order_acquire) != static_cast<uint32_t>(received_ + 1)) {
      if (published_ != received_) publish();
      behind_ = 0;
      return nullptr;
    }
    return open(line);
  }
  Status fetch(void* dst, size_t offset, size_t bytes) override;
  // The count of released messages is published in batches, since the sender may be polling it: at the latest when half
  // of the lines, cells or slots wait, and as soon as peek() finds nothing. A reference is released at once, as the
  // sender's buffer depends on it.
  void release() override {
    peeked_ = false;
    if (traded_at_ != 0) trade();
    ++received_;
    if (++position_ == kLines) position_ = 0;
    unpublished_ += message_.bytes <= kInlineBytes ? 1 : message_.bytes <= kCellBytes ? kLines / kCells : slot_weight_;
    if (unpublished_ >= kLines / 2 || message_.kind != MessageKind::Copied) publish();
  }
  RequestSignature peer_signature() override;
  Status progress() override { return {}; }

 private:
  // A reference into the segment itself is a slot, which outlives its sender's call.
  bool withdrawn() const {
    return message_.kind != MessageKind::Copied && reference_.allocation != kSegmentAllocation &&
           sender_.withdrawn.load() != 0;
  }
  const Message* open(const MessageLine& line);
  const Message* open_reference(const MessageLine& line);
  const uint8_t* place_of(const MessageLine& line);
  void trade();
  void publish() {
    published_ = received_;
    unpublished_ = 0;
    control_.released.store(received_, std::memory_order_release);
    ring(sender_);
  }

  Segment& segment_;
  ConnectionControl& control_;
  RankPage& sender_;
  PairSlots memory_;
  ShmSendPort* reverse_ = nullptr;
  uint8_t* cells_;
  Message message_;
  Reference reference_{};
  uint64_t received_ = 0;
  uint64_t published_ = 0;
  uint32_t position_ = 0;     // received_ modulo kLines
  uint32_t unpublished_ = 0;  // in lines' worth
  uint32_t slot_bytes_;
  uint32_t slot_weight_;   // lines' worth of a slot
  uint8_t slot_ = 0;       // of the peeked message
  uint8_t traded_at_ = 0;  // likewise
  bool peeked_ = false;
  uint32_t behind_ = 0;  // messages in a row that were there at the first look
};

}  // namespace theseus
