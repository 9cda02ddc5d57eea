// A send or a receive as an engine gets it.
#pragma once

#include <cstddef>

#include "transport/port.h"

namespace theseus {

inline constexpr int kCollectiveChannel = 0;
inline constexpr int kPointToPointChannel = 1;

// A send to, or a receive from, another rank.
struct PeerTransfer {
  bool sends;
  int peer;
  void* data;
  size_t bytes;
  int channel;
  SignatureTag tag;
};

}  // namespace theseus
