#include "runtime/request_runner.h"

#include <algorithm>
#include <array>
#include <functional>
#include <mutex>
#include <optional>

#include "base/env.h"
#include "base/notice.h"
#include "schedule/places.h"

namespace theseus {

void RequestRunner::start(Executor& executor, PlanSelector& selector, RealComm* nccl, int device) {
  device_ = device;
  nccl_ = nccl;
  executor_ = &executor;
  selector_ = &selector;
  synchronous_ = executor.synchronous();
  next_event_ = context_.next_event();
}

// Only a synchronous executor may skip the lease, since its request completes before the resource tree is used again.
Status RequestRunner::check_and_run(const CollectiveCall& call) {
  if (synchronous_ && !call.on_gpu && call.options == nullptr && !parts_.departed.any()) {
    parts_.telemetry.begin_call();
    THESEUS_TRY(handle_events());
    const Selection* known = selector_->cached(call);
    if (known != nullptr && buffers_are_valid(call, known->input_bytes, known->output_bytes, parts_.team.rank) &&
        selector_->touch(*known)) [[likely]] {
      THESEUS_TRY(parts_.state.usable());
      bind(call, *known, repeated_);
      return execute(repeated_);
    }
  }
  return check_and_run_anew(call);
}

[[gnu::noinline]] Status RequestRunner::check_and_run_anew(const CollectiveCall& call) {
  return run_if_ok(checker_.check(call));
}

template <class... Call>
Status RequestRunner::run_on_nccl(const Call&... call) {
  NcclBatch batch(*nccl_, *executor_, parts_);
  batch.add(call...);
  return NcclBatch::run(std::array{&batch});
}

Status RequestRunner::run(const CheckedCollective& collective) {
  std::optional<Request> for_nccl;
  const auto select_and_run = [&]() -> Status {
    Result<Request> request = prepare(collective);
    if (!request.ok()) return request.status();
    if (!request->on_nccl) return request->plan != nullptr ? execute(*request) : Status();
    for_nccl = std::move(*request);
    return {};
  };
  THESEUS_TRY(executor_->in_call(std::cref(select_and_run)));
  return for_nccl.has_value() ? run_on_nccl(collective, *for_nccl) : Status();
}

Status RequestRunner::run(const CheckedAllToAllV& call) {
  THESEUS_TRY(parts_.state.usable());
  const CheckedAllToAllV::Split& own = call.splits[static_cast<size_t>(parts_.team.rank)];
  if (own.send_count != own.recv_count) {
    return Status::argument("all-to-all: this rank sends itself " + std::to_string(own.send_count) +
                            " elements and receives " + std::to_string(own.recv_count));
  }
  if (call.on_gpu && nccl_ != nullptr) return run_on_nccl(call);
  const Result<AllToAllRequest> request = begin_all_to_all(call.type);
  if (!request.ok()) return request.status();
  const std::unique_ptr<Batch> batch = new_batch();
  batch->add(call, *request);
  parts_.telemetry.first_instruction(request->id);
  return execute(*batch);
}

Status RequestRunner::run(const PointToPointCall& call) {
  THESEUS_TRY(parts_.state.usable());
  if (goes_to_nccl(call)) return run_on_nccl(call);
  const std::unique_ptr<Batch> batch = new_batch();
  THESEUS_TRY(batch->add(call));
  return execute(*batch);
}

Status RequestRunner::run(BarrierCall /*call*/) {
  THESEUS_TRY(parts_.state.usable());
  THESEUS_TRY(run(CheckedCollective{executor_->barrier_call(), {}}));
  return executor_->synchronize();
}

Status RequestRunner::start_group(Batch& batch) {
  if (selector_->all_to_all().relays()) {
    batch.allow_request(next_request_, [this] { return begin_all_to_all(DataType::Uint8); });
  }
  return batch.start();
}

Result<AllToAllRequest> RequestRunner::begin_all_to_all(DataType type) {
  THESEUS_TRY(handle_events());
  Result<AllToAllRequest> request = selector_->all_to_all().select(type, next_request_);
  if (!request.ok()) return request;
  parts_.state.calls().enter({.collective = Collective::AllToAllV, .type = type, .request = take_request_id()});
  return request;
}

[[gnu::noinline]] Status RequestRunner::handle_due_events() {
  THESEUS_TRY(parts_.state.usable());
  const uint64_t next_sample = parts_.telemetry.sample(next_request_);
  const Result<bool> changed = context_.arrive(next_request_);
  if (!changed.ok()) return changed.status();
  if (*changed) selector_->invalidate();
  selector_->follow_trials();
  next_event_ = std::min(context_.next_event(), next_sample);
  return {};
}

Result<bool> RequestRunner::always_on_nccl(const CollectiveCall& call) const {
  const Team& team = parts_.team;
  const bool needs_kernels = call.plan != 0 || (settings::deterministic() && is_reducing(call.collective));
  if (team.library != GpuLibrary::Nccl) return !needs_kernels && (call.falls_back || team.uses_real_nccl);
  if (!needs_kernels) return true;
  return Status::usage(std::string(call.plan != 0 ? "a loaded plan" : "a reduction under THESEUS_DETERMINISTIC") +
                       " needs Theseus's kernels, but this communicator's GPU calls run on the real NCCL: let `theseus "
                       "check` pass on every host, or set THESEUS_DEVICE=cuda to use the kernels unchecked");
}

// A launch event that the real NCCL does not record is recorded before the launch, as NCCL does with an old CUDA.
Result<Request> RequestRunner::prepare(const CheckedCollective& collective) {
  const CollectiveCall& call = collective.call;
  const auto event = static_cast<cuda::Event>(collective.options.launch_event);
  if (event != nullptr && synchronous_ && !call.on_gpu && call.count > 0) {
    return Status::argument("config.launchCompletionEvent must be NULL: on host memory no kernel is launched");
  }
  const bool in_place = collective.options.exchanges_in_place && call.send == call.recv && call.count > 0;
  Result<Request> request = in_place ? select_in_place(collective) : select(call, collective.op);
  if (event == nullptr || !request.ok() || (request->on_nccl && RealComm::records_launches())) return request;
  const Result<cuda::Driver*> driver = cuda::driver();
  if (!driver.ok() || *driver == nullptr) return request;
  const Status recorded = (*driver)->record(device_, event, static_cast<cuda::Stream>(call.stream));
  return recorded.ok() ? std::move(request) : parts_.control.fail(recorded);
}

Result<Request> RequestRunner::select_in_place(const CheckedCollective& all_to_all) {
  CollectiveCall call = all_to_all.call;
  if (synchronous_ && !call.on_gpu) {
    const auto* const input = static_cast<const char*>(call.send);
    all_to_all.input_copy.assign(input,
                                 input + call.count * size_of(call.type) * static_cast<size_t>(parts_.team.ranks));
    call.send = all_to_all.input_copy.data();
  } else {
    static std::once_flag warned;
    std::call_once(warned, warn_user, "ncclAlltoAll in place on a GPU has undefined results, as it has with NCCL");
  }
  return select(call, all_to_all.op);
}

// Gives the request its id. From then on it counts on all ranks, whatever becomes of it.
Result<Request> RequestRunner::select(const CollectiveCall& call, const ResolvedOp& op) {
  THESEUS_TRY(parts_.state.usable());
  if (call.on_gpu && nccl_ != nullptr) {
    const Result<bool> forwarded = always_on_nccl(call);
    if (!forwarded.ok()) return forwarded.status();
    if (*forwarded) return Request{.binding = {}, .op = op, .on_nccl = true};
  }
  THESEUS_TRY(parts_.departed.check_receivers(call));
  THESEUS_TRY(handle_events());
  PlanSelector::Selected selected;
  if (call.count == 0) {
    selected.selection.tag.signature = {.root = call.root,
                                        .collective = call.collective,
                                        .type = call.type,
                                        .op = op.announced,
                                        .rank = static_cast<int16_t>(parts_.team.rank)};
  } else if (Result<PlanSelector::Selected> found = selector_->select(call, op, next_request_); found.ok()) {
    selected = std::move(*found);
  } else {
    // Ranks whose calls are queued already must hear of it, or they would wait in their kernels.
    return synchronous_ ? found.status() : parts_.control.fail(found.status());
  }
  Request request;
  bind(call, selected.selection, request);
  request.lease = std::move(selected.lease);
  THESEUS_TRY(executor_->prepare(request));
  return request;
}

void RequestRunner::bind(const CollectiveCall& call, const Selection& selection, Request& request) {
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
  request.on_nccl = selection.on_nccl;
  request.padded_count = selection.padded_count;
  request.stream = call.stream;
}

uint32_t RequestRunner::take_request_id() {
  const uint64_t id = next_request_.load(std::memory_order_relaxed);
  next_request_.store(id + 1, std::memory_order_relaxed);  // there is one writer, so no locked instruction
  return static_cast<uint32_t>(id);
}

[[gnu::noinline]] void RequestRunner::set_priority(const CoflowTag& tag) {
  if (priority_.update(tag)) executor_->set_urgency(priority_.urgency());
}

// The progress thread has taken on the tag of the thread that made the call.
inline void RequestRunner::set_priority_of_call() {
  if (priorities_in_use()) [[unlikely]]
    set_priority(priority_.tag_of_call());
}

// What a call leaves unsent is what its peers still wait for, and no later progress() may come to raise it.
inline void RequestRunner::end_yielding() {
  if (priorities_in_use() && parts_.team.links != nullptr) [[unlikely]]
    parts_.team.links->set_yielding(false);
}

inline Status RequestRunner::execute(Request& request) {
  set_priority_of_call();
  Status status = executor_->run(request);
  end_yielding();
  return status;
}

Status RequestRunner::execute(Batch& batch) {
  set_priority_of_call();
  THESEUS_TRY(batch.start());
  const Status status = parts_.waiter.complete(batch);
  end_yielding();
  batch.finish(status.ok());
  return status.ok() ? status : parts_.control.abandon(status);
}

}  // namespace theseus
