// The coflow tags that a program puts on its requests.
//
// A tag belongs to the calling thread, and is read when a request is made, even if another thread runs it later. It
// only sets the priority on a NIC and in the network. No signature, selection or result depends on it, so ranks may be
// tagged differently, or not at all.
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

// Sets the calling thread's tag, and returns the previous one.
CoflowTag exchange_coflow(const CoflowTag& tag);
// Overrides the fields that `inner` sets, and returns the previous tag.
CoflowTag refine_coflow(const CoflowTag& inner);
// The tag of a request that this thread makes now. Without an iteration of its own, it gets the process's.
CoflowTag current_coflow();

// Begins the next iteration for all threads of this process, and returns its number.
int32_t begin_iteration();
int32_t current_iteration();

// Sets the job's pipeline shape, the number of classes that its coflows may use (1 to kMaxClasses), and their order.
// Shape and classes matter only for the marks that switches see; on a host the keys decide. By default, the coflows
// that block a computation share bandwidth, and go before data-parallel traffic.
inline constexpr int kMaxClasses = 8;
Status configure_coflows(const PipelineShape& shape, int classes, CoflowOrder order);

// The level of this process's job, 0 (lowest) to levels - 1.
void set_job_level(int level, int levels);
bool job_has_level();

// Declares that requests are tagged by other means than exchange_coflow().
void use_coflows();
// Whether any request of this process has had a tag.
bool coflows_in_use();
// While they are suspended, all requests rank like untagged ones. The job's level still applies.
void suspend_coflows(bool suspended);

// Increases whenever one of these settings changes, so that live connections can follow (Links::progress).
extern std::atomic<uint32_t> priority_changes;

// A snapshot of these settings that maps keys to urgencies. A caller may cache it while it is current().
class Ranking {
 public:
  Ranking();
  bool current() const { return changes_ == priority_changes.load(std::memory_order_relaxed); }
  // The urgency of a request with this key.
  Urgency of(uint64_t key) const;
  // The same at the lowest level of jobs.
  Urgency yielding(uint64_t key) const;
  // The mark of the job's first class.
  Mark most_urgent() const { return marks_[0]; }

 private:
  Ranking(uint32_t changes, const MarkedClasses& marked);

  uint32_t changes_;
  int job_level_;
  bool suspended_;
  CoflowOrder order_;
  CoflowClasses classes_;
  std::array<Mark, kMarks> marks_ = {}, lowest_marks_ = {};  // by class
};
inline Urgency urgency_of(const CoflowTag& tag) { return Ranking().of(coflow_key(tag)); }

// Finds the communicator behind a handle of the C API, or null. That API is a higher layer, and registers the lookup
// when it first returns a handle.
using HandleLookup = Communicator* (*)(void* handle);
void set_handle_lookup(HandleLookup lookup);
Communicator* communicator_of(void* handle);

// Whether a request has been tagged or the job has a level. Until then a request pays only this one load.
extern std::atomic<bool> priorities_set;
inline bool priorities_in_use() { return priorities_set.load(std::memory_order_relaxed); }

}  // namespace theseus
