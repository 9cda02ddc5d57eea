#include "engines/nccl/nccl_engine.h"

namespace theseus {

DeviceBytes NcclEngine::device_bytes() const {
  constexpr int kSuspendable = 0, kPersistent = 2;  // ncclCommMemStat_t
  return {comm_->memory_statistic(kSuspendable), comm_->memory_statistic(kPersistent)};
}

Status NcclEngine::begin_launch(std::span<void* const> streams, const std::vector<CallRecord>& calls) {
  if (kernels_ != nullptr) return kernels_->begin_foreign(streams, calls);
  if (comm_->activity() != nullptr) comm_->activity()->begin();
  return {};
}

Status NcclEngine::end_launch(std::span<void* const> streams) {
  if (kernels_ != nullptr) return kernels_->end_foreign(streams);
  return comm_->activity() == nullptr ? Status() : comm_->activity()->end(streams.front());
}

}  // namespace theseus
