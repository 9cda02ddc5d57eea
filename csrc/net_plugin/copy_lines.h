// The processor's copy into a receive buffer.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstring>

#include "net_plugin/detours.h"

namespace theseus::nccl_net {

// Under LL and LL128 a GPU polls the buffer for flags at the end of each word or line, so those are stored last.
inline void copy_lines(uint8_t* to, const uint8_t* from, size_t bytes) {
  constexpr size_t kBeforeFlag = kLineBytes - sizeof(uint64_t);
  for (; bytes >= kLineBytes; to += kLineBytes, from += kLineBytes, bytes -= kLineBytes) {
    std::memcpy(to, from, kBeforeFlag);
    std::atomic_thread_fence(std::memory_order_release);
    std::memcpy(to + kBeforeFlag, from + kBeforeFlag, sizeof(uint64_t));
  }
  std::copy_n(from, bytes, to);
}

}  // namespace theseus::nccl_net
