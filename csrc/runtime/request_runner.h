// Takes the calls of one communicator from their check to the executor: it keeps the context up to date, has the plan
// selected, numbers the request and sets its urgency. Used under the communicator's lock.
#pragma once

#include <atomic>
#include <memory>

#include "engines/nccl/nccl_batch.h"
#include "engines/plans/plan_selector.h"
#include "ranks/priority/call_priority.h"
#include "runtime/call_checker.h"
#include "runtime/context_sync.h"

namespace theseus {

class RequestRunner {
 public:
  RequestRunner(const CommParts& parts, const CallChecker& checker, ContextSync& context, CallPriority& priority)
      : parts_(parts), checker_(checker), context_(context), priority_(priority) {}

  // The communicator has joined. Until then every call fails. `nccl` may be null.
  void start(Executor& executor, PlanSelector& selector, RealComm* nccl, int device);
  // The id of the next collective, counted from 1. From any thread.
  const std::atomic<uint64_t>& next_request() const { return next_request_; }

  // A repeat of an earlier collective on the host checks only its pointers, and allocates nothing.
  Status check_and_run(const CollectiveCall& call);
  template <class Call>
  Status check_and_run(const Call& call) {
    return run_if_ok(checker_.check(call));
  }

  // On the host these return at the end of the call, on a GPU when it is queued. A barrier always waits for its end.
  Status run(const CheckedCollective& collective);
  Status run(const CheckedAllToAllV& call);
  Status run(const PointToPointCall& call);
  Status run(BarrierCall call);

  // --- For groups, on a usable communicator.
  std::unique_ptr<Batch> new_batch() { return executor_->new_batch(); }
  std::unique_ptr<NcclBatch> new_nccl_batch() { return std::make_unique<NcclBatch>(*nccl_, *executor_, parts_); }
  // Selects the library and the plan.
  Result<Request> prepare(const CheckedCollective& collective);
  // Sends and receives are not tuned, and both ends must use one library. So they take the real NCCL if there is one.
  bool goes_to_nccl(const PointToPointCall& call) const { return call.on_gpu && nccl_ != nullptr; }
  // Call before the first message of the calls that have this tag.
  void set_priority(const CoflowTag& tag);
  // Batch::start(), for a batch whose sends and receives may turn out to be an uneven all-to-all.
  Status start_group(Batch& batch);

 private:
  template <class Checked>
  Status run_if_ok(const Result<Checked>& checked) {
    return checked.ok() ? run(*checked) : checked.status();
  }
  Status handle_events() { return next_request_ < next_event_ ? Status() : handle_due_events(); }
  Status handle_due_events();
  Result<Request> select(const CollectiveCall& call, const ResolvedOp& op);
  Result<Request> select_in_place(const CheckedCollective& all_to_all);
  // Whether the collective goes to the real NCCL without a selection.
  Result<bool> always_on_nccl(const CollectiveCall& call) const;
  template <class... Call>
  Status run_on_nccl(const Call&... call);
  Result<AllToAllRequest> begin_all_to_all(DataType type);
  Status check_and_run_anew(const CollectiveCall& call);
  void bind(const CollectiveCall& call, const Selection& selection, Request& request);
  uint32_t take_request_id();
  void set_priority_of_call();
  void end_yielding();
  Status execute(Request& request);
  Status execute(Batch& batch);

  const CommParts parts_;
  const CallChecker& checker_;
  ContextSync& context_;
  CallPriority& priority_;
  Executor* executor_ = nullptr;
  PlanSelector* selector_ = nullptr;
  RealComm* nccl_ = nullptr;
  int device_ = -1;
  bool synchronous_ = false;  // of the executor
  Request repeated_;          // clearing a new one takes longer than a small message
  std::atomic<uint64_t> next_request_{1};
  uint64_t next_event_ = UINT64_MAX;  // the request id before which an agreement or a sample is due
};

}  // namespace theseus
