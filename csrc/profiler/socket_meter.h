// Counts the flows of NCCL's socket transport.
//
// Its events cannot: a send is complete once the kernel has the data, and the route chooses the NIC. So the meter reads
// the kernel's counters of those TCP connections of the process that join two NICs of the job and are not this
// library's. It changes nothing about them. For the watch thread.
#pragma once

#include <cstdint>
#include <map>
#include <optional>

#include "transport/rail/flow_counters.h"

namespace theseus::profiler {

// What the kernel says of a connection's sending side. The counters are totals.
struct SocketSample {
  uint64_t time_ns = 0;
  uint64_t acknowledged = 0;
  uint64_t received = 0;
  uint64_t busy_ns = 0;  // with unacknowledged data, in steps of the kernel's tick
  uint64_t queued = 0;   // bytes that are unsent or unacknowledged now
  uint32_t segment_bytes = 0;
  bool receiver_full = false;
};

// The time between two samples in which the network held the connection up.
uint64_t backlog_between(const SocketSample& before, const SocketSample& after);

// Passes a flow's backlog on in portions of several segments. Acknowledgements come in bunches, so on a very slow NIC
// the monitor's short spans would show either nothing or a multiple of the speed.
class BacklogPortions {
 public:
  void add(FlowCounters& flow, uint64_t now, uint64_t bytes, uint64_t backlog_ns);

 private:
  uint64_t bytes_ = 0;
  uint64_t backlog_ns_ = 0;
  uint64_t portion_bytes_ = 0;  // like those two, with what has been passed on of an overdue portion
  uint64_t portion_ns_ = 0;
};

class SocketMeter {
 public:
  // Looks for new connections, and forgets those that were closed.
  void scan();
  void sample();
  // Bytes that were sent or received so far.
  uint64_t moved() const { return moved_; }
  // When a connection last had a backlog; 0: never.
  uint64_t backlogged_at() const { return backlogged_at_; }

 private:
  struct Connection {
    uint64_t inode;
    FlowCounters* flow;
    SocketSample last;
    bool was_idle = true;  // between the last two samples
  };

  std::map<int, Connection> connections_;  // by descriptor
  std::map<FlowCounters*, BacklogPortions> portions_;
  uint64_t moved_ = 0;
  uint64_t backlogged_at_ = 0;
};

}  // namespace theseus::profiler
