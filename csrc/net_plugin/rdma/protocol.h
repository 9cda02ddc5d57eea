// What the two ends of a connection over RDMA share.
//
// The receiver leads. For each buffer it writes an Offer into the sender's table, with a key for its own paths. The
// sender writes the message into that buffer, with its slot and length as the immediate value. On a detour (detours.h),
// or if it is very long, a message goes in pieces. Each is followed by a second write, of the Piece that describes it.
//
// Host memory is registered with the other NICs only during a detour, and their keys come as signals (spare_keys.cc).
//
// A piece that a far NIC brings for a GPU goes to a slot of pinned memory instead (staging.h). When the receiver has
// copied it on, it releases the slot by writing the piece's ticket into the sender's table.
//
// A *lane* is a queue pair. Lanes are opened and stopped by signals (signals.h), which are never lost. A piece is
// repeated only after both ends have destroyed its lane, and only if the receiver has not counted it. So no write can
// reach a buffer after its receive is done.
#pragma once

#include <array>
#include <bit>
#include <cstdint>

#include "base/wire.h"
#include "net_plugin/detours.h"
#include "net_plugin/end.h"

namespace theseus::nccl_net {

enum class Signal : uint32_t {
  Open,     // sender: lane, path, FabricClass, the table's address and key, PairAddress
  Stop,     // sender: lane, which is destroyed; its acknowledged writes; the Pieces of the last of them
  Opened,   // receiver: lane, the RemoteMemory of its PieceLog and for padding, PairAddress
  Stopped,  // receiver: lane, which is destroyed; its writes that have arrived; why, if it has failed
  Offer,    // receiver: an Offer for which it has no lane
  Stage,    // sender: asks for staging memory
  Staged,   // receiver: why there is none yet; or no text, its address, the bytes of a slot, its paths and their keys
  Release,  // receiver: a slot and a ticket for which it has no lane
  Unstage,  // sender: it no longer needs that memory
  Ports,    // receiver: the paths whose ports are down
  Spare,    // sender: whether it needs keys for the spare paths
  Keys,     // receiver: a region's id, the paths that have keys now, and those
};

// NCCL has at most 32 receives in flight. Messages are numbered by their offers, and have the slot of that number.
inline constexpr uint32_t kSlots = 32 * kMaxGrouped;
inline constexpr uint32_t kLaneWrites = 128;  // in flight
// Also bounds the writes that are acknowledged before the receiver has seen their completion.
inline constexpr uint32_t kLaneReceives = 256;
inline constexpr uint64_t kReceiveId = UINT64_MAX;  // of work requests

inline constexpr uint32_t kStagingSlots = 32;
using SlotSet = uint32_t;  // a bit for each of them

constexpr SlotSet only_slot(uint32_t slot) { return SlotSet{1} << slot; }

template <class Each>
void for_slots(SlotSet slots, const Each& each) {
  for (; slots != 0; slots &= slots - 1) each(static_cast<uint32_t>(std::countr_zero(slots)));
}

// For how long an end tries without any progress.
double seconds_to_give_up();

struct RemoteMemory {
  uint64_t address = 0;
  uint32_t key = 0;

  static RemoteMemory read(WireReader& in) { return {in.number<uint64_t>(), in.number<uint32_t>()}; }
};

// The sender polls for it, and a NIC writes bytes in any order. So it counts only if its checksum is right.
struct alignas(64) Offer {
  uint32_t number;
  int32_t tag;
  uint64_t address;
  uint32_t capacity;
  uint8_t group;   // the buffers of its receive
  uint8_t spare;   // the paths that get a key for a detour; `keys` has the region's id for them
  uint8_t direct;  // the paths that have a key
  uint8_t staged;  // those that need staging memory
  std::array<uint32_t, kMaxPaths> keys;
  uint64_t checksum;

  uint64_t expected_checksum() const {
    const auto words = std::bit_cast<std::array<uint64_t, 8>>(*this);
    uint64_t sum = 1;
#pragma GCC unroll 7
    for (size_t word = 0; word < 7; ++word) sum = std::rotl((sum ^ words[word]) * 0x9e3779b97f4a7c15, 29);
    return sum;
  }
};
static_assert(sizeof(Offer) == 64);

// A segment of signals. Like an Offer, it counts only if its checksum is right.
struct Mail {
  uint64_t checksum = 0;
  uint64_t bytes = 0;
  std::array<char, 2032> segment = {};
};

// Whole pages, since a peer may write all that is registered.
struct alignas(4096) Table {
  std::array<Offer, kSlots> offers;
  std::array<uint32_t, kStagingSlots> releases;
  Mail mail;
};

// What one write carries. Without data it is padding, or a *probe* that only shows that its lane works.
struct Piece {
  uint32_t number = 0;  // of its message
  uint32_t message_bytes = 0;
  uint32_t offset = 0;
  uint32_t bytes = 0;
  uint32_t ticket = 0;
  uint8_t is_data = 0;
  uint8_t from_staging = 0;
  uint8_t to_staging = 0;
  uint8_t staging_slot = 0;

  static Piece of(uint32_t number, uint32_t bytes) { return {number, bytes, 0, bytes, 0, 1}; }
  Piece part(uint32_t from, uint32_t length) const { return {number, message_bytes, offset + from, length, 0, 1}; }
  uint32_t slot() const { return number % kSlots; }
  bool is_staged() const { return (from_staging | to_staging) != 0; }
};
static_assert(sizeof(Piece) == 24);

// The latest writes of a lane: all at the sender, and the described ones at the receiver.
struct alignas(4096) PieceLog {
  static constexpr size_t kEntries = std::bit_ceil(kLaneWrites + kLaneReceives + 1);
  std::array<Piece, kEntries> entries;
  Mail mail;

  Piece& at_write(uint64_t write) { return entries[write % kEntries]; }
};

// The immediate value of a write.
struct Immediate {
  static constexpr uint32_t kNoData = 0;
  static constexpr uint32_t kDescribed = 2;  // in the lane's PieceLog
  static constexpr uint32_t kLongestWhole = (1 << 23) - 1;
  uint32_t value = kNoData;

  static uint32_t of_whole(const Piece& piece) { return piece.bytes << 9 | piece.slot() << 1 | 1; }
  bool is_whole() const { return (value & 1) != 0; }
  uint32_t slot() const { return (value >> 1) % kSlots; }
  uint32_t bytes() const { return value >> 9; }
};
static_assert(kSlots == 256);

}  // namespace theseus::nccl_net
