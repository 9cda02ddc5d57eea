#include "engines/nccl/nccl_engine.h"

namespace theseus {

// The kernels of one communicator may be queued behind those of another, so all aborts begin before any is awaited.
NcclEngine::~NcclEngine() { abort_work(); }

void NcclEngine::abort_work() {
  comm_->begin_abort();
  if (rails() != nullptr) rails()->begin_abort();
}

DeviceBytes NcclEngine::device_bytes() const {
  constexpr int kSuspendable = 0, kPersistent = 2;  // ncclCommMemStat_t
  std::vector<RealComm*> comms = rails() == nullptr ? std::vector<RealComm*>() : rails()->in_use();
  comms.push_back(comm_.get());
  DeviceBytes bytes{.persistent = relays_.scratch_bytes() + (rails() == nullptr ? 0 : rails()->scratch_bytes())};
  for (RealComm* comm : comms) {
    bytes.suspendable += comm->memory_statistic(kSuspendable);
    bytes.persistent += comm->memory_statistic(kPersistent);
  }
  return bytes;
}

Status NcclEngine::async_error() const {
  THESEUS_TRY(comm_->async_error());
  return rails() == nullptr ? Status() : rails()->async_error();
}

Status NcclEngine::on_each(Status (RealComm::*call)()) {
  if (rails() != nullptr) {
    THESEUS_TRY(rails()->wait());
    for (RealComm* comm : rails()->in_use()) THESEUS_TRY((comm->*call)());
  }
  return (*comm_.*call)();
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

std::optional<Status> NcclEngine::create_rails(Bulletin& bulletin) {
  if (owned_rails_ == nullptr) {
    owned_rails_ = std::make_unique<NcclRails>(**cuda::driver(), parts_->team, comm_->place(), bulletin);
    rails_ = owned_rails_.get();
  }
  return owned_rails_->outcome();
}

}  // namespace theseus
