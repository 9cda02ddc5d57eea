// The message that the host posts on a link of a GPU behind the last one of a rank that has left.
//
// Only a kernel knows whether it needs another message of that rank. If it does not, it never reads the marker. If it
// does, it finds a message that matches no call, reports a fault and ends.
#pragma once

#include "kernels/kernel_abi.h"

namespace theseus {

// Its length, which no slot can hold.
inline constexpr device::U32 kEndMarkerBytes = ~device::U32{0};

// The marker's head. The transfer kernel reports it back, so that the host learns which rank was missing.
inline device::TransferHead end_marker_head(int rank) {
  device::TransferHead head{};
  head.count = ~device::U64{0};
  head.rank = static_cast<device::U16>(rank);
  return head;
}

inline bool is_end_marker(const device::TransferHead& head) { return head.count == ~device::U64{0}; }

}  // namespace theseus
