#include "observe/counters.h"

#include <mutex>

#include "base/os/per_process.h"

namespace theseus {

namespace {

using Sums = std::array<CollectiveSnapshot, kCollectives>;

// The counters of all live communicators of the process, and the sums of the destroyed ones.
struct ProcessCounters {
  std::mutex mutex;
  std::vector<const RequestCounters*> live;
  Sums gone;
};

ProcessCounters& process_counters() {
  return per_process([] { return new ProcessCounters; });
}

void add_to(Sums& sums, const RequestCounters& counters) {
  for (size_t index = 0; index < sums.size(); ++index) {
    const RequestCounters::Row& row = counters.rows()[index];
    sums[index].requests += row.requests.load(std::memory_order_relaxed);
    sums[index].bytes += row.bytes.load(std::memory_order_relaxed);
    sums[index].failures += row.failures.load(std::memory_order_relaxed);
  }
}

}  // namespace

RequestCounters::RequestCounters() {
  ProcessCounters& all = process_counters();
  const std::lock_guard lock(all.mutex);
  all.live.push_back(this);
}

RequestCounters::~RequestCounters() {
  ProcessCounters& all = process_counters();
  const std::lock_guard lock(all.mutex);
  add_to(all.gone, *this);
  std::erase(all.live, this);
}

CounterSnapshot take_snapshot() {
  ProcessCounters& all = process_counters();
  Sums sums;
  {
    const std::lock_guard lock(all.mutex);
    sums = all.gone;
    for (const RequestCounters* counters : all.live) add_to(sums, *counters);
  }
  CounterSnapshot snapshot;
  for (size_t index = 0; index < sums.size(); ++index) {
    sums[index].collective = static_cast<Collective>(index);
    if (sums[index].requests > 0 || sums[index].failures > 0) snapshot.collectives.push_back(sums[index]);
  }
  snapshot.flows = snapshot_flows();
  return snapshot;
}

}  // namespace theseus
