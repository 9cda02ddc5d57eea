// The messages between the shim and LEVELLER's agent (leveller/jobs/pairs.py): frames (base/frame.h) over the agent's
// Unix socket. Each type has a fixed length; frames of unknown types are skipped.
//
// The agent knows only priorities, as the DSCPs CS0 to CS5. The shim looks their classes up in the site's table.
#pragma once

#include <infiniband/verbs.h>

#include <array>
#include <cstdint>

#include "leveller_shim/message.h"

namespace theseus::rdma {

constexpr uint32_t kFramesVersion = 1;
// In the place of a priority: the class that the program chose.
constexpr uint32_t kOwnClass = 63;

enum class FrameType : uint32_t {
  kHello = 16,   // to the agent, first: u32 version
  kPair = 17,    // to the agent: this pair is connected
  kGone = 18,    // to the agent: it is not, any more
  kMark = 19,    // from the agent: give a pair this priority
  kMarked = 20,  // to the agent: what became of that
  kPeer = 21,    // both ways: a message between the two ends of a pair
};

using Gid = std::array<uint8_t, 16>;

// Numbers are unique only on one device; the gid identifies device and host.
struct Endpoint {
  Gid gid{};
  uint32_t number = 0;
  bool operator==(const Endpoint&) const = default;
};

struct PairFrame {
  Endpoint own, peer;
  uint32_t source_port;          // of its RoCE v2 packets
  uint32_t priority, own_class;  // the priority in force, and kOwnClass; both times 4
  uint32_t refusal;              // the errno of why its class cannot be changed; 0: it can
  bool operator==(const PairFrame&) const = default;
};

struct MarkFrame {
  Endpoint pair;
  uint32_t priority;
};

struct MarkedFrame {
  Endpoint pair;
  uint32_t priority;  // in force, times 4
  uint32_t error;     // an errno: why that is not what was asked for
};

struct PeerFrame {
  Gid from, to;
  Message message;
};

static_assert(sizeof(Endpoint) == 20 && sizeof(PairFrame) == 56 && sizeof(MarkFrame) == 24 &&
              sizeof(MarkedFrame) == 28 && sizeof(PeerFrame) == 60);

// The UDP source port that the kernel gives a connected pair's packets, which the paths through a network depend on.
constexpr uint16_t source_port(uint32_t flow_label, uint32_t own, uint32_t peer) {
  uint64_t label = flow_label;
  if (label == 0) {
    label = uint64_t{own} * peer;
    label ^= label >> 20;
    label ^= label >> 40;
    label &= 0xfffff;
  }
  return static_cast<uint16_t>(((label & 0x3fff) ^ ((label & 0xfc000) >> 14)) | 0xc000);
}

}  // namespace theseus::rdma
