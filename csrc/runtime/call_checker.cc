#include "runtime/call_checker.h"

#include <mutex>

#include "base/notice.h"
#include "schedule/places.h"

namespace theseus {

Status CallChecker::check_buffer(const char* name, const void* pointer, void* stream) const {
  const DataPath* const path = engines_.path_for(/*on_gpu=*/false);
  return path == nullptr ? host_buffers_(name, pointer) : path->engine().check_buffer(name, pointer, stream);
}

// The progress thread queues the calls of a non-blocking communicator.
Status CallChecker::check_stream(void* stream, bool on_gpu) const {
  if (blocking_ || stream != cuda::per_thread_stream()) return {};
  if (!on_gpu && (engines_.follows_buffers() || engines_.streams() == nullptr)) return {};
  // The real NCCL launches from a thread of its own too, and accepts the call.
  if (engines_.nccl() != nullptr && engines_.streams() == nullptr) {
    static std::once_flag warned;
    std::call_once(warned, warn_user,
                   "as with NCCL, a non-blocking communicator does not order a call with the per-thread default "
                   "stream: name a stream, or synchronize the device before and after the call");
    return {};
  }
  return Status::usage(
      "a non-blocking communicator does not take the per-thread default stream: name a stream, or make the "
      "communicator blocking");
}

Result<CheckedCollective> CallChecker::check(const CollectiveCall& call) const {
  const BufferShape shape = buffer_shape(call.collective, team_.ranks, call.root, team_.rank);
  THESEUS_TRY(check_arguments(call, shape, team_.rank, team_.ranks));
  // Routing has seen buffers on a GPU, and the real NCCL has rules of its own.
  const bool forwarded = engines_.forwards(call.collective) && EngineRules::can_forward(call);
  const bool unseen = call.count > 0 && !call.on_gpu && !forwarded;
  if (unseen && shape.input_blocks > 0) THESEUS_TRY(check_buffer("sendbuff", call.send, call.stream));
  if (unseen && shape.output_blocks > 0) THESEUS_TRY(check_buffer("recvbuff", call.recv, call.stream));
  THESEUS_TRY(check_stream(call.stream, call.on_gpu || forwarded));
  const bool reduces = is_reducing(call.collective);
  const Result<ResolvedOp> op = reduces ? ops_.resolve(call.op, call.type, team_.ranks) : ResolvedOp{};
  if (!op.ok()) return op.status();
  if (call.plan != 0) {
    const DataPath* const path = engines_.first_path();
    if (path == nullptr) return Status::usage("this communicator is still joining, and has loaded no plan");
    THESEUS_TRY(path->plans().check_loaded(call, is_in_place(call, shape), op->scaled));
  }
  // Arguments that the collective ignores may differ between ranks, so they stay out of its signature.
  CheckedCollective checked{call, *op};
  if (!is_rooted(call.collective)) checked.call.root = 0;
  if (!reduces) checked.call.op = 0;
  if (call.options != nullptr) {
    checked.options = *call.options;
    checked.call.options = nullptr;
  }
  return checked;
}

Result<CheckedAllToAllV> CallChecker::check(const AllToAllVCall& call) const {
  Result<CheckedAllToAllV> checked = check_arguments(call, team_.ranks);
  if (!checked.ok()) return checked;
  const CheckedAllToAllV::Split& own = checked->splits[static_cast<size_t>(team_.rank)];
  if (own.send_count != own.recv_count) {
    return Status::argument("all-to-all: this rank sends itself " + std::to_string(own.send_count) +
                            " elements and receives " + std::to_string(own.recv_count));
  }
  if (call.on_gpu) return checked;
  if (checked->sent > 0) THESEUS_TRY(check_buffer("sendbuff", call.send, call.stream));
  if (checked->received > 0) THESEUS_TRY(check_buffer("recvbuff", call.recv, call.stream));
  return checked;
}

Result<PointToPointCall> CallChecker::check(const PointToPointCall& call) const {
  THESEUS_TRY(check_arguments(call, team_.ranks));
  const bool for_gpu = call.on_gpu || engines_.forwards(Collective::SendRecv);
  THESEUS_TRY(check_stream(call.stream, for_gpu));
  if (call.count > 0 && !for_gpu)
    THESEUS_TRY(check_buffer(call.sends ? "sendbuff" : "recvbuff", call.data, call.stream));
  return call;
}

}  // namespace theseus
