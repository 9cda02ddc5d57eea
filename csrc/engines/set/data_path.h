// What runs a communicator's plans on one kind of memory: the job's context, the plans, their selector and an engine.
// Used under the communicator's lock unless noted.
#pragma once

#include <atomic>
#include <memory>

#include "drivers/cuda/api.h"
#include "engines/nccl/nccl_engine.h"
#include "engines/plans/plan_selector.h"
#include "engines/set/context_sync.h"
#include "engines/stream_engine.h"
#include "ranks/priority/call_priority.h"

namespace theseus {

// What the data paths of a communicator have in common. All of it outlives them.
struct SharedParts {
  CommState& state;
  RankControl& control;
  DepartedRanks& departed;
  CallPriority& priority;
  std::atomic<uint64_t>& next_request;  // the id of the next collective, counted from 1
};

class DataPath {
 public:
  DataPath(const Team& team, const SharedParts& shared);
  DataPath(const DataPath&) = delete;
  DataPath& operator=(const DataPath&) = delete;

  // --- Life cycle, in this order.
  // `host_memory`: see CommConfig.
  void open_on_host(bool host_memory);
  // Collective.
  Status open_on_gpu(cuda::Driver& driver, int device, const Deadline& deadline);
  // `name`: for traces and the agent. `tuning` may be null.
  Status start(const std::string& name, std::unique_ptr<TuningStore> tuning);
  // The real NCCL runs calls, so the adaptation fails open. Needs an adaptation.
  void use_nccl();
  // As in AllToAllSelector.
  bool use_votes(bool on_nccl) { return selector_->all_to_all().use_votes(on_nccl); }
  // Whether those votes are held now. Relays change the launches and the memory of a job that is only on the real NCCL,
  // so there they need a setting or a published schedule.
  bool wants_relays() const;
  // The first published schedule that a call of select_on_nccl() would have run on our kernels; empty: none.
  const std::string& missed_schedule() const { return selector_->missed_schedule(); }
  // Before this rank leaves: waits until no peer needs it for what it has begun.
  Status finish();
  // Stops what other threads do with the parts. Not under the lock.
  void stop();

  // --- From any thread.
  const CommParts& parts() const { return parts_; }
  EngineKind kind() const { return streams_ == nullptr ? EngineKind::Host : EngineKind::Cuda; }
  PlanEngine& engine() const { return *engine_; }
  // The same engine on a GPU; null on the host.
  StreamEngine* streams() const { return streams_; }
  const PlanStore& plans() const { return *plans_; }
  // Null where schedules do not change.
  const Adaptation* adaptation() const { return context_.adaptation().get(); }
  bool has_agent() const;
  uint64_t next_request() const { return next_request_; }

  // --- Calls.
  // On the host, before repeat(): does what is due before the next request.
  Status begin_call() {
    telemetry_.begin_call();
    return parts_.departed.any() ? Status() : handle_events();
  }
  // The request of a collective that repeats an earlier one, which needs no check but that of its pointers, and
  // allocates nothing. Null: the call must be checked and selected.
  Request* repeat(const CollectiveCall& call);
  // These give a collective its id. From then on it counts on all ranks, whatever becomes of it. The first may select
  // the real NCCL.
  Result<Request> select(const CheckedCollective& collective);
  Result<Request> select(const CheckedAllToAllV& call);
  // For a GPU's collective on a communicator that has only the real NCCL, so that it follows the job's context too.
  Result<Request> select_on_nccl(const CheckedCollective& collective);
  // For an uneven all-to-all on GPUs that all ranks are in. `allocate`: as in PlanSelector.
  Result<Request> select_voted(const CheckedAllToAllV& call, const AgreedCounts& counts, bool on_nccl,
                               const std::function<Status()>& allocate);
  Result<Request> select(const PointToPointCall& call) const { return Request{.engine = kind(), .call = &call}; }
  // On the host these return at the end of the call, on a GPU when it is queued. The first needs a plan.
  Status run_collective(Request& request);
  Status run(Request& request);
  // Batch::start(), for a batch whose sends and receives may turn out to be an uneven all-to-all.
  Status start_group(Batch& batch);
  // Call before the first message of the calls that have this tag.
  void set_priority(const CoflowTag& tag);

  // Collective.
  Result<LoadedPlan> load_plan(const std::string& file);
  // Needs the lock only where there is an adaptation.
  Explanation explain(const CollectiveCall& call) const { return selector_->explain(call, next_request_); }
  void release_prepared() { selector_->release_prepared(); }

 private:
  Status handle_events() { return position_ < next_event_ ? Status() : handle_due_events(); }
  Status handle_due_events();
  void follow_context_from_now();
  Result<AllToAllChoice> begin_all_to_all(DataType type, bool voted = false);
  void bind(const CollectiveCall& call, const Selection& selection, Request& request);
  uint32_t take_request_id();
  void set_priority_of_call();
  void end_yielding();

  CallPriority& priority_;
  std::atomic<uint64_t>& next_request_;
  Waiter waiter_;
  Telemetry telemetry_;
  const CommParts parts_;
  ContextSync context_{parts_};
  std::unique_ptr<PlanStore> plans_;
  std::unique_ptr<PlanEngine> engine_;
  StreamEngine* streams_ = nullptr;
  std::unique_ptr<PlanSelector> selector_;
  Urgency urgency_;   // that the engine has
  Request repeated_;  // clearing a new one takes longer than a small message
  // Agreements count this path's requests without gaps, whereas ids count those of both paths.
  uint64_t position_ = 1;
  uint64_t next_event_ = UINT64_MAX;  // the position before which an agreement or a sample is due
};

inline uint32_t DataPath::take_request_id() {
  const uint64_t id = next_request_.load(std::memory_order_relaxed);
  next_request_.store(id + 1, std::memory_order_relaxed);  // there is one writer, so no locked instruction
  ++position_;
  return static_cast<uint32_t>(id);
}

inline void DataPath::bind(const CollectiveCall& call, const Selection& selection, Request& request) {
  const uint32_t id = take_request_id();
  parts_.state.calls().enter({.collective = call.collective, .type = call.type, .count = call.count, .request = id});
  Binding& binding = request.binding;
  binding.input = call.send;
  binding.output = call.recv;
  binding.count = call.count;
  binding.type = call.type;
  binding.op = selection.op.op;
  binding.scalar = nullptr;
  binding.piece_bytes = 0;
  binding.tag = selection.tag;
  binding.tag.signature.request = id;
  binding.tag.hash = request_hash(selection.tag.base, id);
  request.plan = selection.plan;
  request.parts = selection.parts;
  request.op = selection.op;
  request.input_bytes = selection.input_bytes;
  request.output_bytes = selection.output_bytes;
  request.try_shared = selection.try_shared;
  request.timed = selection.timed;
  request.padded_count = selection.padded_count;
  request.stream = call.stream;
}

// The request needs no lease, since it completes before the resource tree is used again.
inline Request* DataPath::repeat(const CollectiveCall& call) {
  if (call.options != nullptr || parts_.departed.any()) return nullptr;
  const Selection* const known = selector_->cached(call);
  if (known == nullptr || !buffers_are_valid(call, known->input_bytes, known->output_bytes, parts_.team.rank) ||
      !selector_->touch(*known) || !parts_.state.usable().ok()) [[unlikely]] {
    return nullptr;
  }
  bind(call, *known, repeated_);
  return &repeated_;
}

// The progress thread has taken on the tag of the thread that made the call.
inline void DataPath::set_priority_of_call() {
  if (priorities_in_use()) [[unlikely]]
    set_priority(priority_.tag_of_call());
}

// What a call leaves unsent is what its peers still wait for, and no later progress() may come to raise it.
inline void DataPath::end_yielding() {
  if (priorities_in_use() && parts_.team.links != nullptr) [[unlikely]]
    parts_.team.links->set_yielding(false);
}

inline Status DataPath::run_collective(Request& request) {
  set_priority_of_call();
  Status status = engine_->run(request);
  end_yielding();
  return status;
}

}  // namespace theseus
