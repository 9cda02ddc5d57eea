// The memory that a group's queued collectives have yet to write. Thread-safe.
//
// A call that must copy its inputs does so at once, so that the program may reuse them. An input that is an earlier
// call's output can only be read when that call has ended.
#pragma once

#include <algorithm>
#include <list>
#include <mutex>
#include <span>
#include <vector>

#include "process_group/tensors.h"

namespace theseus::pg {

class PendingWrites {
 public:
  using Entry = std::list<std::vector<Extent>>::iterator;

  Entry add(std::span<const Tensor> outputs) {
    std::vector<Extent> extents(outputs.size());
    std::ranges::transform(outputs, extents.begin(), extent_of);
    const std::lock_guard lock(mutex_);
    return calls_.insert(calls_.end(), std::move(extents));
  }

  void remove(Entry entry) {
    const std::lock_guard lock(mutex_);
    calls_.erase(entry);
  }

  bool overlaps(const Extent& extent) const {
    const std::lock_guard lock(mutex_);
    return std::ranges::any_of(calls_, [&](const std::vector<Extent>& written) {
      return std::ranges::any_of(written, [&](const Extent& each) { return each.overlaps(extent); });
    });
  }

 private:
  mutable std::mutex mutex_;
  std::list<std::vector<Extent>> calls_;
};

}  // namespace theseus::pg
