#include "runtime/call_checker.h"

#include "schedule/places.h"

namespace theseus {

// Memory that a graph allocates does not exist while the graph is captured.
Status CallChecker::check_buffer(const char* name, const void* pointer, void* stream) const {
  const Executor* const executor = executor_.load(std::memory_order_acquire);
  if (executor == nullptr) return host_buffers_(name, pointer);
  Status status = executor->check_buffer(name, pointer);
  return status.ok() || executor->can_time(stream) ? status : Status();
}

// The progress thread queues the calls of a non-blocking communicator.
Status CallChecker::check_stream(void* stream, bool on_gpu) const {
  if (blocking_ || stream != cuda::per_thread_stream()) return {};
  const Executor* const executor = executor_.load(std::memory_order_acquire);
  if (!on_gpu && (executor == nullptr || executor->synchronous())) return {};
  return Status::usage(
      "a non-blocking communicator does not take the per-thread default stream: name a stream, or make the "
      "communicator blocking");
}

Result<CheckedCollective> CallChecker::check(const CollectiveCall& call) const {
  const BufferShape shape = buffer_shape(call.collective, team_.ranks, call.root, team_.rank);
  THESEUS_TRY(check_arguments(call, shape, team_.rank, team_.ranks));
  const bool unseen = call.count > 0 && !call.on_gpu;
  if (unseen && shape.input_blocks > 0) THESEUS_TRY(check_buffer("sendbuff", call.send, call.stream));
  if (unseen && shape.output_blocks > 0) THESEUS_TRY(check_buffer("recvbuff", call.recv, call.stream));
  const Executor* const executor = executor_.load(std::memory_order_acquire);
  THESEUS_TRY(check_stream(call.stream, call.on_gpu));
  const bool reduces = is_reducing(call.collective);
  const Result<ResolvedOp> op = reduces ? ops_->resolve(call.op, call.type, team_.ranks) : ResolvedOp{};
  if (!op.ok()) return op.status();
  if (call.plan != 0) {
    if (executor == nullptr) return Status::usage("this communicator is still joining, and has loaded no plan");
    THESEUS_TRY(plans_->check_loaded(call, is_in_place(call, shape), op->scaled));
  }
  // Arguments that the collective ignores may differ between ranks, so they stay out of its signature.
  CheckedCollective checked{call, *op};
  if (!is_rooted(call.collective)) checked.call.root = 0;
  if (!reduces) checked.call.op = 0;
  if (call.options != nullptr) {
    checked.options = *call.options;
    checked.call.options = nullptr;
    checked.call.falls_back |= checked.options.restricts;
  }
  return checked;
}

Result<CheckedAllToAllV> CallChecker::check(const AllToAllVCall& call) const {
  Result<CheckedAllToAllV> checked = check_arguments(call, team_.ranks);
  if (!checked.ok() || call.on_gpu) return checked;
  if (checked->sent > 0) THESEUS_TRY(check_buffer("sendbuff", call.send, call.stream));
  if (checked->received > 0) THESEUS_TRY(check_buffer("recvbuff", call.recv, call.stream));
  return checked;
}

Result<PointToPointCall> CallChecker::check(const PointToPointCall& call) const {
  THESEUS_TRY(check_arguments(call, team_.ranks));
  THESEUS_TRY(check_stream(call.stream, call.on_gpu));
  if (call.count > 0 && !call.on_gpu)
    THESEUS_TRY(check_buffer(call.sends ? "sendbuff" : "recvbuff", call.data, call.stream));
  return call;
}

}  // namespace theseus
