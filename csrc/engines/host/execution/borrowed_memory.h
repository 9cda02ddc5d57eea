// The memory of one request that ports to other hosts are still sending from.
//
// Such a send counts as finished at once, like one that copies, so it suits every plan. In return the memory has to be
// recalled before it is written, and before the request ends.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "transport/port.h"

namespace theseus {

class BorrowedMemory {
 public:
  static bool pays(const SendPort& port, size_t bytes) { return bytes >= kSmallestBorrowed && port.remote(); }

  // False: the port has no room.
  bool send(SendPort& port, const void* data, size_t bytes);
  // Both return false while a port still reads the memory.
  bool recall(const void* data, size_t bytes) { return sends_.empty() || recall_overlapping(data, bytes); }
  bool recall_all(Recall when) { return sends_.empty() || recall_each(when); }
  // Adds the ranks that the memory is being sent to.
  void list_receivers(std::vector<int>& ranks) const;

 private:
  struct Send {
    uintptr_t begin;
    uintptr_t end;
    SendPort* port;
    uint64_t ticket;
  };
  static constexpr size_t kFewSends = 32;

  bool recall_overlapping(const void* data, size_t bytes);
  bool recall_each(Recall when);

  std::vector<Send> sends_;
  size_t prune_at_ = kFewSends;
};

}  // namespace theseus
