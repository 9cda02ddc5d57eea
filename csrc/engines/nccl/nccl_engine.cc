#include "engines/nccl/nccl_engine.h"

namespace theseus {

// NCCL's kernels may still use the relays' memory and the trace's events, which go before the communicator.
NcclEngine::~NcclEngine() { comm_->begin_abort(); }

DeviceBytes NcclEngine::device_bytes() const {
  constexpr int kSuspendable = 0, kPersistent = 2;  // ncclCommMemStat_t
  DeviceBytes bytes;
  bytes.suspendable = comm_->memory_statistic(kSuspendable);
  bytes.persistent = comm_->memory_statistic(kPersistent) + relays_.scratch_bytes();
  return bytes;
}

Status NcclEngine::begin_launch(std::span<void* const> streams, const std::vector<CallRecord>& calls) {
  if (kernels_ != nullptr) return kernels_->begin_foreign(streams, calls);
  begin_timing(static_cast<cuda::Stream>(streams.front()), calls);
  if (comm_->activity() != nullptr) comm_->activity()->begin();
  return {};
}

void NcclEngine::begin_timing(cuda::Stream stream, const std::vector<CallRecord>& calls) {
  timing_ = calls.front().timed;
  if (timing_ && trace_ == nullptr) {
    trace_ = std::make_unique<DeviceTrace>(**cuda::driver(), comm_->place().device, nullptr, parts_->telemetry);
  }
  if (trace_ != nullptr && trace_->has_open_calls() && can_time(stream)) trace_->collect();
  if (timing_) trace_->begin(stream, calls);
}

Status NcclEngine::end_launch(std::span<void* const> streams) {
  if (kernels_ != nullptr) return kernels_->end_foreign(streams);
  if (timing_) trace_->end(static_cast<cuda::Stream>(streams.front()));
  return comm_->activity() == nullptr ? Status() : comm_->activity()->end(streams.front());
}

bool NcclEngine::can_time(void* stream) const {
  if (kernels_ != nullptr) return kernels_->can_time(stream);
  const Result<cuda::Capture> capture =
      (*cuda::driver())->capture(comm_->place().device, static_cast<cuda::Stream>(stream));
  return !capture.ok() || capture->state == cuda::Capture::State::None;  // a failure is for the launch to report
}

}  // namespace theseus
