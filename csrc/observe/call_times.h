// When the calls of this process began and ended, from which the agents find stragglers (theseus_py/stragglers).
//
// The calls go to the agent four times a second, in a REPORT. A report has room for only so many, which bounds the
// cost: further calls read no clock.
#pragma once

#include <atomic>
#include <cstdint>
#include <span>

#include "base/types.h"

namespace theseus {

// As in a REPORT, and as CALL in theseus_py/stragglers/timeline.py.
struct TimedCall {
  uint64_t communicator = 0;  // equal on all of its ranks
  uint64_t begin_ns = 0;      // on the clock of now_ns()
  uint64_t end_ns = 0;
  uint64_t bytes = 0;   // the size, as nccl-tests state it
  uint32_t number = 0;  // of a collective, equal on all ranks
  int32_t rank = 0;
  int32_t ranks = 0;
  Collective collective = Collective::SendRecv;
  // No call, but a notice that calls around `end_ns` are missing.
  bool is_missing = false;
  uint16_t unused = 0;
};
static_assert(sizeof(TimedCall) == 48);

// The calls that the next report still takes; 0 before start_call_times().
extern std::atomic<int> room_for_call_times;
inline bool times_calls() { return room_for_call_times.load(std::memory_order_relaxed) > 0; }

// For a process that has an agent. May be repeated.
void start_call_times();
// From any thread. The calls go into the same report.
void add_call_times(std::span<const TimedCall> calls);
inline void add_call_time(const TimedCall& call) { add_call_times({&call, 1}); }

}  // namespace theseus
