// What the ends of a wrapped connection tell each other.
//
// NCCL's buffers go to the *own link*, a connection of the site's plugin on the devices that NCCL has chosen. Messages
// are numbered for each tag. Of a *divided* message, the own link carries only the start. The rest travels in *pieces*
// between pinned buffers, over *lanes*: further connections of that plugin, one for each path. A divided message is
// sent only when its receive is posted, so a piece never waits in a lane. The receiver posts a lane's slot only for a
// piece that the sender has announced, so an idle lane has no request, and can close.
//
// The own link is treated as NCCL would treat it: its errors are NCCL's, nothing is resent for it, and it closes when
// NCCL closes. If a lane stands still, another carries its pieces too. A late one reaches only its own pinned slot.
//
// The site's plugin is called only inside NCCL's calls. The watch thread only notes and answers frames.
#pragma once

#include <array>
#include <map>
#include <string>

#include "net_plugin/control.h"
#include "net_plugin/detours.h"

namespace theseus::nccl_net::site {

enum Kind : uint32_t {
  // From the sender.
  kOpenLane = 16,  // lane, attempt, number of paths: listen for it, once an earlier one has closed
  kCloseLane,      // lane
  kPieces,         // for each lane, how many it is to carry, since it has opened
  kDivide,         // whether, then pairs of a tag and the number of the first message that this concerns
  kAsk,            // for a report
  // From the receiver.
  kNics,     // their ids, by path
  kListens,  // link, attempt, bytes of a slot, the plugin's handle
  kReport,
  // From either.
  kFailure,  // its text
  kClosed,   // by NCCL; the end lingers
};

// Lanes have the numbers of their paths.
inline constexpr uint32_t kOwnLink = kMaxPaths;
inline constexpr size_t kLaneSlots = 4;

// At the start of a slot. The data follows at kLineBytes.
struct Label {
  enum class Use : uint32_t { Data, Padding };

  Use use = Use::Data;
  int32_t tag = 0;
  uint64_t message = 0;
  uint32_t message_bytes = 0;
  uint32_t offset = 0;
};

// The receiver's state.
struct Report {
  // Each is the number of the first message that is not so.
  struct Counts {
    uint64_t posted = 0;
    uint64_t arrived = 0;
  };

  std::string encode() const;
  static Report decode(WireReader& in);
  Counts of(int tag) const {
    const auto found = tags.find(tag);
    return found == tags.end() ? Counts() : found->second;
  }

  uint32_t switches = 0;        // kDivide frames so far
  uint64_t calls = 0;           // by NCCL
  bool reaches_memory = false;  // it can place pieces
  std::map<int, Counts> tags;
  std::array<uint64_t, kMaxPaths> pieces = {};  // that each open lane has received
};

}  // namespace theseus::nccl_net::site
