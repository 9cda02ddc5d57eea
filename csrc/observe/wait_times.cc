#include "observe/wait_times.h"

#include <algorithm>
#include <array>
#include <atomic>

#include "base/wire.h"

namespace theseus {
namespace {

constexpr uint32_t kWaitReportVersion = 2;
constexpr uint32_t kWaitReportKind = 2;
constexpr std::array<uint64_t, 12> kWaitBoundsNs{100'000,       300'000,       1'000'000,      3'000'000,
                                                 10'000'000,    30'000'000,    100'000'000,    300'000'000,
                                                 1'000'000'000, 3'000'000'000, 10'000'000'000, 60'000'000'000};

struct alignas(64) WaitHistogram {
  std::atomic<uint64_t> sum_ns{0};
  std::array<std::atomic<uint64_t>, kWaitBoundsNs.size() + 1> counts{};
};

constinit std::array<WaitHistogram, kCollectives> wait_histograms;

}  // namespace

void count_wait(Collective collective, uint64_t ns) {
  WaitHistogram& histogram = wait_histograms[static_cast<size_t>(collective)];
  const auto bucket = static_cast<size_t>(std::ranges::lower_bound(kWaitBoundsNs, ns) - kWaitBoundsNs.begin());
  histogram.counts[bucket].fetch_add(1, std::memory_order_relaxed);
  histogram.sum_ns.fetch_add(ns, std::memory_order_relaxed);
}

std::string encode_wait_times() {
  WireWriter rows;
  uint32_t count = 0;
  for (size_t collective = 0; collective < wait_histograms.size(); ++collective) {
    const WaitHistogram& histogram = wait_histograms[collective];
    if (histogram.sum_ns == 0) continue;
    ++count;
    rows.text(name_of(static_cast<Collective>(collective))).number(histogram.sum_ns.load());
    for (const std::atomic<uint64_t>& each : histogram.counts) rows.number(each.load());
  }
  if (count == 0) return "";
  WireWriter out;
  out.number(kWaitReportVersion).number(kWaitReportKind).number(static_cast<uint32_t>(kWaitBoundsNs.size()));
  for (const uint64_t bound : kWaitBoundsNs) out.number(bound);
  return out.number(count).raw(rows.take()).take();
}

}  // namespace theseus
