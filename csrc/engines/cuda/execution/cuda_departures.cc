#include "engines/cuda/execution/cuda_departures.h"

#include <algorithm>
#include <cstdint>

namespace theseus {

// A rank that had left before the query began writes nothing more, so a wait for it that answers the query never ends.
int CudaDepartures::inspect(const Departures& departures) {
  const std::lock_guard lock(mutex_);
  for (const CudaDevice::End& end : device_.ends()) {
    departures.probe(end.peer);
    const std::optional<Departures::Entry> gone = departures.find(end.peer);
    if (device_.is_far(end.peer) || !gone.has_value()) continue;
    if (gone->order >= known_) {
      known_ = departures.count();
      begin_query();
    }
    if (is_awaited(end.link)) return end.peer;
  }
  constexpr int kInspectionsOfAQuery = 32;
  if (query_ != 0 && ++inspections_ == kInspectionsOfAQuery) begin_query();
  return device_.proxy() == nullptr ? -1 : device_.proxy()->stuck_on();
}

void CudaDepartures::begin_query() {
  inspections_ = 0;
  device::WaitReports& reports = device_.wait_reports();
  for (device::U64& awaited : reports.awaited) __atomic_store_n(&awaited, 0, __ATOMIC_RELAXED);
  device::U32 unless_aborted = query_;
  query_ = (query_ % device::kLastQuery) + 2;
  __atomic_compare_exchange_n(&reports.word, &unless_aborted, query_, false, __ATOMIC_RELEASE, __ATOMIC_RELAXED);
}

bool CudaDepartures::is_awaited(const device::Link& link) const {
  return std::ranges::any_of(device_.wait_reports().awaited, [&](const device::U64& awaited) {
    // The answer to another query gives no address at all.
    const device::U64 address =
        __atomic_load_n(&awaited, __ATOMIC_RELAXED) ^ (device::U64{query_} << device::kQueryShift);
    const auto is_in = [address](const void* begin, size_t bytes) {
      return address - reinterpret_cast<uintptr_t>(begin) < bytes;
    };
    const size_t slots = link.slot_count;
    return is_in(link.taken, sizeof *link.taken) || is_in(link.posted, slots * sizeof *link.posted) ||
           is_in(link.lines, slots * link.line_count * device::kLineBytes);
  });
}

}  // namespace theseus
