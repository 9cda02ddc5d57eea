#include "engines/nccl/nccl_batch.h"

#include <algorithm>

#include "schedule/places.h"
#include "select/tuning/variant.h"

namespace theseus {

void NcclBatch::add(const Request& request) {
  std::visit([&](const auto* call) { add(*call, request); }, request.call);
}

void NcclBatch::add_call(const nccl::Call& call, const ResolvedOp& op) {
  calls_.emplace_back(call, op);
  if (std::ranges::find(streams_, call.stream) == streams_.end()) streams_.push_back(call.stream);
}

void NcclBatch::add(const CheckedCollective& collective, const Request& request) {
  const CollectiveCall& call = collective.call;
  add_call({call.collective, false, call.send, call.recv, call.count, call.type, 0, call.root, call.stream,
            collective.options.nccl_config},
           collective.op);
  const BufferShape shape = buffer_shape(call.collective, parts_.team.ranks, call.root, parts_.team.rank);
  const auto blocks = static_cast<size_t>(std::max(shape.input_blocks, shape.output_blocks));
  records_.push_back({call.collective, blocks * call.count * size_of(call.type), request.signature().request,
                      real_nccl_variant().name, request.timed});
}

void NcclBatch::add(const PointToPointCall& call, const Request& /*request*/) {
  add_call({Collective::SendRecv, call.sends, call.data, call.data, call.count, call.type, 0, call.peer, call.stream},
           {});
  records_.push_back({Collective::SendRecv, call.bytes(), 0, real_nccl_variant().name});
}

void NcclBatch::add(const CheckedAllToAllV& call, const Request& request) {
  const size_t element = size_of(call.type);
  streams_ = {call.stream};  // also where this rank moves nothing
  relays_ = request.relayed.program;
  all_to_all_ = &call;
  records_.push_back({Collective::AllToAllV, std::max(call.sent, call.received) * element, request.all_to_all.id,
                      (relays_ != nullptr ? nccl_relay_variant() : real_nccl_variant()).name, request.relayed.timed});
  if (relays_ != nullptr) return;
  for (int peer = 0; peer < parts_.team.ranks; ++peer) {
    const CheckedAllToAllV::Split& split = call.splits[static_cast<size_t>(peer)];
    const auto add_split = [&](bool sends, size_t count) {
      if (count == 0) return;
      const void* const send = sends ? static_cast<const char*>(call.send) + split.send_offset * element : nullptr;
      void* const recv = sends ? nullptr : static_cast<char*>(call.recv) + split.recv_offset * element;
      add_call({Collective::SendRecv, sends, send, recv, count, call.type, 0, peer, call.stream}, {});
    };
    add_split(true, split.send_count);
    add_split(false, split.recv_count);
  }
}

Status NcclBatch::submit(const Check& check) {
  if (relays_ != nullptr) return engine_.relays().run(*relays_, *all_to_all_, check);
  for (const auto& [call, op] : calls_) THESEUS_TRY(comm_.submit(call, op));
  return {};
}

Status NcclBatch::finish(Status status, const Check& check) {
  if (status.ok()) status = comm_.settle(check);
  const Status ordered = engine_.end_launch(streams_);
  if (status.ok()) status = ordered;
  for (const CallRecord& call : records_) {
    status.ok() ? parts_.telemetry.count(call.collective, call.bytes) : parts_.telemetry.count_failure(call.collective);
  }
  parts_.state.expect_poll();
  return status;
}

Status NcclBatch::run(std::span<NcclBatch* const> batches, const Check& check) {
  return batches.front()->comm_.in_context([&] { return run_in_context(batches, check); });
}

Status NcclBatch::simulate(std::span<NcclBatch> batches, void* info) {
  return batches.front().comm_.in_context([&]() -> Status {
    THESEUS_TRY(RealComm::group_start());
    Status status;
    for (NcclBatch& batch : batches) {
      if (status.ok()) status = batch.submit({});
    }
    const Status ended = RealComm::group_simulate_end(info);
    return status.ok() ? ended : status;
  });
}

// NCCL launches its kernels at the end of its group, so the engines hear of the end only after that.
Status NcclBatch::run_in_context(std::span<NcclBatch* const> batches, const Check& check) {
  Status status;
  size_t begun = 0;
  while (status.ok() && begun < batches.size()) {
    NcclBatch& batch = *batches[begun];
    status = batch.engine_.begin_launch(batch.streams_, batch.records_);
    if (status.ok()) ++begun;
  }
  const bool grouped = status.ok() && (batches.size() > 1 || batches.front()->calls_.size() > 1);
  if (grouped) status = RealComm::group_start();
  for (NcclBatch* batch : batches) {
    if (status.ok()) status = batch->submit(check);
  }
  const Status ended = grouped ? RealComm::group_end() : Status();
  if (status.ok()) status = ended;
  for (NcclBatch* batch : batches.first(begun)) status = batch->finish(status, check);
  return status;
}

}  // namespace theseus
