// What a program says of its requests: to which coflow they belong.
//
// The tag is the calling thread's, and is read when a request is made, also of one that runs later on another thread.
// It says who goes first on a NIC and in the network, and nothing else: no signature, selection or result depends on
// it, so ranks may be tagged differently, or not at all.
#pragma once

#include <array>
#include <atomic>

#include "base/result.h"
#include "priority/classes.h"
#include "priority/coflow.h"
#include "priority/marks.h"

namespace theseus {

class Communicator;

// For bind_coflow(): the type with this name, or InvalidArgument.
Result<CoflowType> parse_coflow_type(std::string_view name);

// Sets the calling thread's tag; returns the one before.
CoflowTag exchange_coflow(const CoflowTag& tag);
// Adds to it what `inner` says; returns the one before.
CoflowTag refine_coflow(const CoflowTag& inner);
// The calling thread's tag as a request made now has it: without an iteration of its own, it has the process's.
CoflowTag current_coflow();

// The next iteration begins, for all threads of this process. Returns its number.
int32_t begin_iteration();

// The order of this job's coflows, how the job is laid out, and how many classes they may take, 1 to kMaxClasses. The
// last two are for the marks that switches see; on a host the keys themselves decide. Without it what holds up a
// computation shares, and goes before data-parallel traffic.
inline constexpr int kMaxClasses = 8;
Status configure_coflows(const PipelineShape& shape, int classes, CoflowOrder order);

// The level of this process's job, 0 (lowest) to levels - 1.
void set_job_level(int level, int levels);

// Says that requests are tagged, by other means than exchange_coflow().
void use_coflows();

// Grows whenever one of these settings changes; live connections follow (Links::progress).
extern std::atomic<uint32_t> priority_changes;

// How requests rank by these settings. Who asks for each request keeps it while it is current().
class Ranking {
 public:
  Ranking();
  bool current() const { return changes_ == priority_changes.load(std::memory_order_relaxed); }
  // What connections are told of a request with this key.
  Urgency of(uint64_t key) const;

 private:
  Ranking(uint32_t changes, const MarkedClasses& marked);

  uint32_t changes_;
  int job_level_;
  CoflowOrder order_;
  CoflowClasses classes_;
  std::array<uint8_t, kMarks> dscp_ = {};  // by class
};
inline Urgency urgency_of(const CoflowTag& tag) { return Ranking().of(coflow_key(tag)); }

// The communicator behind a handle of the C API above, which says how to find it once it gives out one; null: none.
using HandleLookup = Communicator* (*)(void* handle);
void set_handle_lookup(HandleLookup lookup);
Communicator* communicator_of(void* handle);

// Whether anybody has tagged a request or ranked this job yet. Until then nothing is looked up and no connection is
// told anything: a request pays this one load.
extern std::atomic<bool> priorities_set;
inline bool priorities_in_use() { return priorities_set.load(std::memory_order_relaxed); }

}  // namespace theseus
