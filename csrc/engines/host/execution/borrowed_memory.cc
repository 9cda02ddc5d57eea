#include "engines/host/execution/borrowed_memory.h"

namespace theseus {

bool BorrowedMemory::send(SendPort& port, const void* data, size_t bytes) {
  if (!port.post_reference(data, bytes)) return false;
  if (sends_.size() >= prune_at_) {
    std::erase_if(sends_, [](const Send& each) { return each.port->released() >= each.ticket; });
    prune_at_ = kFewSends + 2 * sends_.size();
  }
  const auto begin = reinterpret_cast<uintptr_t>(data);
  sends_.push_back({begin, begin + bytes, &port, port.posted()});
  return true;
}

bool BorrowedMemory::recall_overlapping(const void* data, size_t bytes) {
  const auto begin = reinterpret_cast<uintptr_t>(data);
  bool all = true;
  std::erase_if(sends_, [&](const Send& each) {
    if (each.end <= begin || each.begin >= begin + bytes) return false;
    const bool recalled = each.port->recall(each.ticket, Recall::Now);
    all &= recalled;
    return recalled;
  });
  return all;
}

// The newest first: recalling a port's last message recalls its earlier ones with it.
bool BorrowedMemory::recall_each(Recall when) {
  while (!sends_.empty() && sends_.back().port->recall(sends_.back().ticket, when)) sends_.pop_back();
  return sends_.empty();
}

void BorrowedMemory::list_receivers(std::vector<int>& ranks) const {
  for (const Send& each : sends_) {
    if (each.port->released() < each.ticket) ranks.push_back(each.port->peer());
  }
}

}  // namespace theseus
