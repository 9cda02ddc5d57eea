// What tells the children of a communicator apart: all ranks count its splits and shrinks alike, and a grow has an id.
#pragma once

#include <atomic>
#include <mutex>
#include <optional>
#include <utility>

#include "bootstrap/rendezvous/rendezvous.h"

namespace theseus {

class ChildIds {
 public:
  int next_split() { return splits_++; }
  int next_shrink() { return shrinks_++; }

  Result<UniqueId> create_grow_id() {
    const std::lock_guard lock(mutex_);
    if (grow_id_.has_value()) {
      return Status::usage("the last id of this communicator has not been used yet: call ncclCommGrow first");
    }
    Result<UniqueId> id = create_unique_id();
    if (id.ok()) grow_id_ = *id;
    return id;
  }
  std::optional<UniqueId> take_grow_id() {
    const std::lock_guard lock(mutex_);
    return std::exchange(grow_id_, std::nullopt);
  }

 private:
  std::atomic<int> splits_{0};
  std::atomic<int> shrinks_{0};
  std::mutex mutex_;
  std::optional<UniqueId> grow_id_;  // created and not used yet
};

}  // namespace theseus
