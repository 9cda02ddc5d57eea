// What tells the children of a communicator apart: their members count splits and shrinks alike; a grow has an id.
#pragma once

#include <atomic>
#include <map>
#include <mutex>
#include <optional>
#include <utility>
#include <vector>

#include "bootstrap/rendezvous/rendezvous.h"

namespace theseus {

class ChildIds {
 public:
  int next_split() { return splits_++; }
  // An excluded rank does not see a shrink, so only those with the same survivors can be counted together.
  int next_shrink(const std::vector<int>& survivors) {
    const std::lock_guard lock(mutex_);
    return shrinks_[survivors]++;
  }

  Result<UniqueId> create_grow_id(const std::string& secret) {
    const std::lock_guard lock(mutex_);
    if (grow_id_.has_value()) {
      return Status::usage("the last id of this communicator has not been used yet: call ncclCommGrow first");
    }
    Result<UniqueId> id = create_unique_id(secret);
    if (id.ok()) grow_id_ = *id;
    return id;
  }
  std::optional<UniqueId> take_grow_id() {
    const std::lock_guard lock(mutex_);
    return std::exchange(grow_id_, std::nullopt);
  }

 private:
  std::atomic<int> splits_{0};
  std::mutex mutex_;
  std::map<std::vector<int>, int> shrinks_;
  std::optional<UniqueId> grow_id_;  // created and not used yet
};

}  // namespace theseus
