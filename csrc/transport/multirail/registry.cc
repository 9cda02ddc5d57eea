#include "transport/multirail/registry.h"

#include <string>
#include <utility>

#include "base/log.h"
#include "transport/host_ranges.h"

namespace theseus {

Result<const MemoryRegion*> MemoryRegistry::add(const MemoryRange& range) {
  const auto start = reinterpret_cast<uintptr_t>(range.data);
  if (range.data == nullptr || range.bytes == 0 || overlaps(start, range.bytes)) {
    return Status::argument("cannot register " + std::to_string(range.bytes) +
                            " bytes with the network: the range is empty or overlaps a registered one");
  }
  Result<std::unique_ptr<MemoryRegion>> region = backend_.register_memory(range);
  if (!region.ok()) return region.status();
  (*region)->device = range.device;
  return (entries_[start] = {range.data, range.bytes, 0, std::move(*region)}).region.get();
}

bool MemoryRegistry::overlaps(uintptr_t start, size_t bytes) const {
  auto last = entries_.lower_bound(start + bytes);
  if (last == entries_.begin()) return false;
  --last;
  return last->first + last->second.bytes > start;
}

const MemoryRegion* MemoryRegistry::find(const void* data, size_t bytes) {
  retire_ended();
  const auto start = reinterpret_cast<uintptr_t>(data);
  if (auto above = entries_.upper_bound(start); above != entries_.begin()) {
    const auto& [base, entry] = *--above;
    if (start - base + bytes <= entry.bytes) return entry.region.get();
  }
  const HostRanges::Range range = HostRanges::find(data, bytes);
  const auto base = reinterpret_cast<uintptr_t>(range.data);
  if (range.id == 0 || overlaps(base, range.bytes)) return nullptr;
  Result<std::unique_ptr<MemoryRegion>> region = backend_.register_memory({range.data, range.bytes});
  THESEUS_INFO(kLogNet, "a buffer of %zu bytes %s%s", range.bytes,
               region.ok() ? "is registered with the NICs" : "will be copied: ", region.status().message().c_str());
  return (entries_[base] = {range.data, range.bytes, range.id, region.ok() ? std::move(*region) : nullptr})
      .region.get();
}

void MemoryRegistry::retire_ended() {
  const uint64_t removals = HostRanges::removals();
  if (std::exchange(removals_seen_, removals) == removals) return;
  for (auto each = entries_.begin(); each != entries_.end();) {
    Entry& entry = each->second;
    if (entry.host_range == 0 || HostRanges::find(entry.data, entry.bytes).id == entry.host_range) {
      ++each;
    } else {
      retired_.push_back(std::move(entry.region));
      each = entries_.erase(each);
    }
  }
}

void MemoryRegistry::release_ended() {
  if (!enabled_) return;
  retire_ended();
  retired_.clear();
}

}  // namespace theseus
