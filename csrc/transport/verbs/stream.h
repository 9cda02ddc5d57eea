// What the two ends of a connection over RDMA share.
//
// A connection is a stream of bytes, numbered from 0, with a ring of equal size at each end. The sender writes into the
// receiver's ring over a queue pair, with the stream's new end as the immediate value. The receiver returns credit the
// same way. Every write names absolute positions, so repeating one does no harm.
//
// Connections also have a side channel over TCP (side_channel.h), which loses nothing. That carries set-up and
// receipts. When a queue pair fails, both ends destroy theirs and connect new ones, and the sender goes on from the
// last acknowledged byte. Meanwhile the stream stands still, so that the multi-rail layer resends over other rails. If
// there is none, the side channel carries the data.
//
// A payload may bypass both rings and still takes up its positions: it is read from registered memory, and *placed* in
// a buffer that the receiver has offered (placement.h).
//
// An idle connection can be *parked*: both ends give up their queue pairs and registrations until there is data again.
//
// A late write cannot land in a reused part of the ring: the sender's Reset precedes everything that replaces its lost
// writes, and the receiver destroys its queue pairs when it reads that.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "base/wire.h"
#include "drivers/verbs/queues.h"
#include "transport/backend.h"
#include "transport/verbs/nic_copies.h"

namespace theseus::verbs {

// Frames of the side channel. A lane is a queue pair of the connection; there is one for each traffic class in use.
enum class Signal : uint32_t {
  Open = 1,   // sender: lane, FabricClass, the address and key of its table of offers, PairAddress
  Reset,      // sender: all lanes are given up; bytes acknowledged, and the Ranges of them that were placed
  Data,       // sender: position, bytes
  Opened,     // receiver: lane, the ring's address and key, PairAddress
  Broken,     // receiver: all lanes are destroyed; one of them, why
  Progress,   // receiver: bytes arrived, bytes consumed
  Receipt,    // receiver: a theseus::Receipt
  Withdrawn,  // receiver: all lanes are destroyed, though they worked; one of them
  Attach,     // sender: a StreamRequest, which begins the connection
  Close,      // either end: nothing follows
  Park,       // sender, after a Reset: it has parked the connection. Receiver: asks for that
};

inline constexpr size_t kMinRingBytes = 64 << 10;
inline constexpr size_t kMaxRingBytes = 16 << 20;
// The longest write on the side channel, and on a rail of unknown speed: a slow one's measurements would miss more.
inline constexpr size_t kShortWriteBytes = 64 << 10;
inline constexpr size_t kMaxLanes = 8;
// Beside those of the site's table: for the classes of the settings and of the communicator.
inline constexpr size_t kOwnLanes = 2;
inline constexpr uint32_t kWritesInFlight = 64;
inline constexpr uint32_t kCreditsInFlight = 8;  // twice what a full ring earns
inline constexpr uint32_t kOffersInFlight = 16;
inline constexpr uint32_t kReceiverWrites = kCreditsInFlight + kOffersInFlight;
inline constexpr uint32_t kSenderReceives = 64;
// Room for a flush of all lanes, and for as many completions of lanes that were destroyed.
constexpr int queue_entries(size_t lanes) {
  return static_cast<int>(2 * lanes * (2 * kWritesInFlight + kReceiverWrites));
}

// An immediate value holds the low bits of a position, and a flag. From the sender, the flag says that the write was
// placed. From the receiver, it says that the value is no credit but the index of a new offer.
constexpr uint32_t immediate(uint64_t value, bool flag = false) {
  return static_cast<uint32_t>(value << 1) | (flag ? 1 : 0);
}
constexpr bool is_flagged(uint32_t immediate) { return (immediate & 1) != 0; }

// The id of a work request: its lane, whether it is a receive, and the position that a write ends at, as an immediate.
constexpr uint64_t request_id(uint32_t lane, bool receive, uint64_t position = 0) {
  return uint64_t{lane} << 33 | uint64_t{receive} << 32 | immediate(position);
}
constexpr uint32_t lane_of(uint64_t id) { return static_cast<uint32_t>(id >> 33); }
constexpr bool is_receive(uint64_t id) { return (id >> 32 & 1) != 0; }

// The position in an immediate value if it is ahead of `known`, else `known`.
constexpr uint64_t advanced(uint64_t known, uint32_t value) {
  const int32_t ahead = static_cast<int32_t>((value & ~1U) - immediate(known)) / 2;
  return ahead > 0 ? known + static_cast<uint64_t>(ahead) : known;
}

// Positions of the stream.
struct Range {
  uint64_t begin = 0;
  uint64_t end = 0;
};

// A buffer for the payload of one message, as the receiver writes it into the sender's table.
struct Offer {
  uint64_t sequence = 0;
  uint64_t address = 0;
  uint32_t key = 0;
  uint32_t capacity = 0;  // 0: there is none
};
// So many that an entry is reused only after the sender has read it.
inline constexpr uint32_t kOfferTableEntries = 128;
static_assert(kOfferTableEntries > kSenderReceives + kReceiverWrites);

// Memory that is registered on some rails of a backend.
struct RailRegistrations final : MemoryRegion {
  static const Registration& of(const Payload& payload, int rail) {
    return *static_cast<const RailRegistrations*>(payload.region)->by_rail[static_cast<size_t>(rail)];
  }
  Status copy(uint8_t* to, const uint8_t* from, size_t bytes, bool to_gpu) const override {
    const Result<bool> copied = copies->copy({to, from, bytes, to_gpu}, for_copies);
    return !copied.ok() || *copied ? copied.status() : device->copy(to, from, bytes);
  }

  std::vector<std::unique_ptr<Registration>> by_rail;
  std::vector<const Registration*> for_copies;  // the same, those of the rails that were asked for first
  std::shared_ptr<NicCopies> copies;
};

void encode(WireWriter& out, const PairAddress& address);
PairAddress decode_pair_address(WireReader& in);

// The memory of one end, indexed by positions in the stream, and behind it a table of offers. It is registered
// when the first lane opens.
class Ring {
 public:
  // `bytes`: a power of two.
  static Result<std::unique_ptr<Ring>> make(size_t bytes, bool receives);
  Ring(uint8_t* memory, size_t bytes, bool receives) : memory_(memory), bytes_(bytes), receives_(receives) {}
  ~Ring();
  Ring(const Ring&) = delete;
  Ring& operator=(const Ring&) = delete;

  // Of all rings of the process that are registered.
  static size_t registered_bytes();

  size_t size() const { return bytes_; }
  size_t offset_of(uint64_t position) const { return position & (bytes_ - 1); }
  uint8_t* at(uint64_t position) const { return memory_ + offset_of(position); }
  // How many bytes follow `position` before the ring wraps.
  size_t run_from(uint64_t position) const { return bytes_ - offset_of(position); }
  // These fail only with a GPU's memory.
  Status put(uint64_t position, const Payload& from, size_t bytes) const;
  Status get(uint64_t position, const Payload& to, size_t bytes) const;
  Offer* offers() const { return reinterpret_cast<Offer*>(memory_ + bytes_); }

  // The peer may write only the receiver's ring and the sender's table.
  Status register_with(const Domain& domain);
  // `discard`: its contents are not needed, so its pages go back to the system too.
  void deregister(bool discard);
  const Registration& registration() const { return *registration_; }
  const Registration& table_registration() const { return *table_registration_; }

 private:
  uint8_t* const memory_;
  const size_t bytes_;
  const bool receives_;
  std::unique_ptr<Registration> registration_;
  std::unique_ptr<Registration> table_registration_;
};

}  // namespace theseus::verbs
