// What the two ends of a connection over RDMA share.
//
// The receiver leads. For each buffer it writes an Offer into the sender's table, with a key for every path. The sender
// writes the message into that buffer: in one piece, or in one for each path (shares.h). The immediate value of a write
// names its message and piece. No processor touches the payload.
//
// A *lane* is a queue pair. Lanes are opened and stopped over the control session, which loses nothing. A piece is
// repeated only after both ends have destroyed its lane, and only if the receiver has not counted it. So no write can
// reach a buffer after its receive is done.
#pragma once

#include <array>
#include <bit>
#include <cstdint>

#include "net_plugin/end.h"
#include "net_plugin/shares.h"

namespace theseus::nccl_net {

enum class Signal : uint32_t {
  Open = 16,  // sender: lane, path, FabricClass, the table's address and key, PairAddress
  Stop,       // sender: lane, which is destroyed; its acknowledged writes; immediate and length of the last of them
  Opened,     // receiver: lane, PairAddress
  Stopped,    // receiver: lane, which is destroyed; its writes that have arrived; why, if it has failed
  Offer,      // receiver: an Offer for which it has no lane
};

// NCCL has at most 32 receives in flight. Messages are numbered by their offers, and have the slot of that number.
inline constexpr uint32_t kSlots = 32 * kMaxGrouped;
inline constexpr uint32_t kLaneWrites = 128;  // in flight
// Also bounds the writes that are acknowledged before the receiver has seen their completion.
inline constexpr uint32_t kLaneReceives = 256;

// The sender polls for it, and a NIC writes bytes in any order. So it counts only if its checksum is right.
struct alignas(64) Offer {
  uint32_t number;
  int32_t tag;
  uint64_t address;
  uint32_t capacity;
  uint16_t group;  // the buffers of its receive
  uint16_t paths;  // that have a key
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

// Whole pages, since a peer may write all that is registered.
struct alignas(4096) OfferTable : std::array<Offer, kSlots> {};

// An immediate value. A write of no piece, a *probe*, only shows that its lane works.
struct PieceId {
  static constexpr uint32_t kNumberMask = 0xffffff;
  uint32_t value = 0;

  static PieceId of(uint32_t number, uint32_t index, uint32_t pieces) { return {number << 8 | index << 4 | pieces}; }
  uint32_t number() const { return value >> 8; }
  uint32_t slot() const { return number() % kSlots; }
  uint32_t index() const { return value >> 4 & 15; }
  uint32_t pieces() const { return value & 15; }
  bool is_probe() const { return pieces() == 0; }
};

}  // namespace theseus::nccl_net
