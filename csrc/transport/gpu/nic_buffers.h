// The user's buffers on a GPU that NICs may read in place. For the proxy's thread.
#pragma once

#include <map>
#include <memory>
#include <vector>

#include "transport/gpu/device_range.h"
#include "transport/multirail/multirail.h"

namespace theseus {

class NicBuffers {
 public:
  using Held = std::shared_ptr<const DeviceRange>;

  // This object must outlive `links`.
  Status add(MultiRail& links, std::unique_ptr<DeviceRange> range, const std::vector<int>& rails);
  // `data`: in a buffer. Its registration stays while a message holds it, which takes a failure.
  void remove(MultiRail& links, const void* data);
  // The buffer that has all these bytes, or null.
  Held find(const void* data, size_t bytes) const;
  bool empty() const { return by_end_.empty(); }

 private:
  std::map<uintptr_t, Held> by_end_;
  std::vector<Held> removed_;
};

}  // namespace theseus
