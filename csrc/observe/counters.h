// Counters of this process's requests and flows. Always on.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>
#include <vector>

#include "base/types.h"
#include "transport/rail/flow_counters.h"

namespace theseus {

// The request counters of one communicator. One thread at a time writes them, so counting needs no locked instruction,
// which would wait for the request's last message to leave the core. Any thread may read them at any time.
class RequestCounters {
 public:
  RequestCounters();   // shows up in take_snapshot() from now on
  ~RequestCounters();  // what was counted stays in the sums of the process
  RequestCounters(const RequestCounters&) = delete;
  RequestCounters& operator=(const RequestCounters&) = delete;

  // `bytes`: of the caller's buffer, what nccl-tests calls the size.
  void count(Collective collective, uint64_t bytes) {
    Row& row = rows_[static_cast<size_t>(collective)];
    add(row.requests, 1);
    add(row.bytes, bytes);
  }
  void count_failure(Collective collective) { add(rows_[static_cast<size_t>(collective)].failures, 1); }

  struct Row {
    std::atomic<uint64_t> requests{0};
    std::atomic<uint64_t> bytes{0};
    std::atomic<uint64_t> failures{0};
  };
  using Rows = std::array<Row, kCollectives>;
  const Rows& rows() const { return rows_; }

 private:
  static void add(std::atomic<uint64_t>& counter, uint64_t value) {
    counter.store(counter.load(std::memory_order_relaxed) + value, std::memory_order_relaxed);
  }
  Rows rows_;
};

struct CollectiveSnapshot {
  Collective collective = Collective::AllReduce;
  uint64_t requests = 0;
  uint64_t bytes = 0;
  uint64_t failures = 0;
};

struct CounterSnapshot {
  std::vector<CollectiveSnapshot> collectives;  // those that ran at least once
  std::vector<FlowSnapshot> flows;              // by the peer's host and rail
};

// Counters that change meanwhile may be read at slightly different moments.
CounterSnapshot take_snapshot();

}  // namespace theseus
