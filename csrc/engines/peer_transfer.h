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

inline SignatureTag tag_of_signature(const RequestSignature& signature) {
  const uint32_t base = base_hash(signature);
  return {signature, base, request_hash(base, signature.request)};
}

// What both ends of a transfer must agree on. Sends and receives have no request id: a send's `request` is its ballot
// (select/balance/group_vote.h), and a receive's is 0.
inline SignatureTag transfer_tag(int rank, Collective collective, size_t count, DataType type, uint32_t request) {
  return tag_of_signature(
      {.count = count, .request = request, .collective = collective, .type = type, .rank = static_cast<int16_t>(rank)});
}

}  // namespace theseus
