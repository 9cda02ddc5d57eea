#include "transport/host_ranges.h"

#include <atomic>
#include <map>
#include <mutex>

#include "base/os/fork.h"

namespace theseus {
namespace {

struct RangeTable {
  struct Entry {
    HostRanges::Range range;
    size_t users = 0;
  };
  ForkMutex mutex;
  std::map<uintptr_t, Entry> entries;  // by start
  uint64_t last_id = 0;
  std::atomic<uint64_t> removals{0};
};

// Never destroyed: buffers may outlive static destructors.
RangeTable& range_table() {
  static RangeTable& instance = *new RangeTable;
  return instance;
}

}  // namespace

// Of several lengths, only the shortest is sure to last until the last removal.
void HostRanges::add(void* data, size_t bytes) {
  RangeTable& table = range_table();
  const std::lock_guard lock(table.mutex);
  RangeTable::Entry& entry = table.entries[reinterpret_cast<uintptr_t>(data)];
  if (entry.users++ > 0) {
    if (entry.range.bytes <= bytes) return;
    ++table.removals;
  }
  entry.range = {++table.last_id, static_cast<uint8_t*>(data), bytes};
}

void HostRanges::remove(void* data) {
  RangeTable& table = range_table();
  const std::lock_guard lock(table.mutex);
  const auto found = table.entries.find(reinterpret_cast<uintptr_t>(data));
  if (found == table.entries.end() || --found->second.users > 0) return;
  table.entries.erase(found);
  ++table.removals;
}

HostRanges::Range HostRanges::find(const void* data, size_t bytes) {
  RangeTable& table = range_table();
  const std::lock_guard lock(table.mutex);
  const auto start = reinterpret_cast<uintptr_t>(data);
  auto above = table.entries.upper_bound(start);
  if (above == table.entries.begin()) return {};
  const auto& [base, entry] = *--above;
  return start - base + bytes <= entry.range.bytes ? entry.range : Range();
}

uint64_t HostRanges::removals() { return range_table().removals.load(); }

}  // namespace theseus
