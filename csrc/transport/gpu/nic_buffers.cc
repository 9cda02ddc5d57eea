#include "transport/gpu/nic_buffers.h"

#include <utility>

namespace theseus {

Status NicBuffers::add(MultiRail& links, std::unique_ptr<DeviceRange> range, const std::vector<int>& rails) {
  THESEUS_TRY(links.register_memory({range->data(), range->bytes(), rails, range.get()}).status());
  range->close_dmabuf();
  const uintptr_t end = reinterpret_cast<uintptr_t>(range->data()) + range->bytes();
  by_end_[end] = std::move(range);
  return {};
}

void NicBuffers::remove(MultiRail& links, const void* data) {
  removed_.push_back(std::move(by_end_.extract(by_end_.upper_bound(reinterpret_cast<uintptr_t>(data))).mapped()));
  std::erase_if(removed_, [&links](const Held& range) {
    if (range.use_count() > 1) return false;
    links.deregister_memory(range->data());
    return true;
  });
}

NicBuffers::Held NicBuffers::find(const void* data, size_t bytes) const {
  const auto start = reinterpret_cast<uintptr_t>(data);
  const auto next = by_end_.upper_bound(start);
  if (next == by_end_.end() || start < next->first - next->second->bytes() || start + bytes > next->first)
    return nullptr;
  return next->second;
}

}  // namespace theseus
