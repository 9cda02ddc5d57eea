// The engine that hands requests to the real NCCL, in batches (nccl_batch.h).
#pragma once

#include <memory>

#include "engines/nccl/real_comm.h"
#include "engines/stream_engine.h"

namespace theseus {

class NcclEngine final : public Engine {
 public:
  // `kernels`: the engine that launches on the same GPU for this communicator, or null. It outlives this one.
  NcclEngine(std::unique_ptr<RealComm> comm, const CommParts& parts, StreamEngine* kernels)
      : comm_(std::move(comm)), parts_(parts), kernels_(kernels) {}

  void abort_work() override { comm_->begin_abort(); }
  DeviceBytes device_bytes() const override;
  Status suspend() override { return comm_->suspend(); }
  Status resume() override { return comm_->resume(); }

  RealComm& comm() const { return *comm_; }
  const CommParts& parts() const { return parts_; }
  // Around what NCCL queues on `streams`, so that this library's kernels neither overtake it nor block it.
  Status begin_launch(std::span<void* const> streams, const std::vector<CallRecord>& calls);
  Status end_launch(std::span<void* const> streams);

 private:
  const std::unique_ptr<RealComm> comm_;
  const CommParts parts_;
  StreamEngine* const kernels_;
};

}  // namespace theseus
