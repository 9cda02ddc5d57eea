// The engine that hands requests to the real NCCL, in batches (nccl_batch.h).
#pragma once

#include <memory>

#include "engines/device_trace.h"
#include "engines/nccl/nccl_relays.h"
#include "engines/stream_engine.h"

namespace theseus {

class NcclEngine final : public Engine {
 public:
  // `kernels`: the engine that launches on the same GPU for this communicator, or null. It and `parts` outlive this.
  NcclEngine(std::unique_ptr<RealComm> comm, const CommParts& parts, StreamEngine* kernels)
      : comm_(std::move(comm)), parts_(&parts), kernels_(kernels) {}
  ~NcclEngine() override;
  NcclEngine(const NcclEngine&) = delete;
  NcclEngine& operator=(const NcclEngine&) = delete;

  void abort_work() override { comm_->begin_abort(); }
  DeviceBytes device_bytes() const override;
  Status suspend() override { return comm_->suspend(); }
  Status resume() override { return comm_->resume(); }
  // These three are as in RealComm.
  Status async_error() const { return comm_->async_error(); }
  Status finalize() { return comm_->finalize(); }
  Status destroy() { return comm_->destroy(); }

  RealComm& comm() const { return *comm_; }
  const CommParts& parts() const { return *parts_; }
  // For kernels that have started later, with the parts of their data path.
  void use_kernels(const CommParts& parts, StreamEngine& kernels) {
    parts_ = &parts;
    kernels_ = &kernels;
  }
  // Around what NCCL queues on `streams`, so that this library's kernels neither overtake it nor block it.
  Status begin_launch(std::span<void* const> streams, const std::vector<CallRecord>& calls);
  Status end_launch(std::span<void* const> streams);

  // --- Relays, for a communicator that works on GPUs.
  // As in StreamEngine.
  bool can_time(void* stream) const;
  NcclRelays& relays() { return relays_; }

 private:
  void begin_timing(cuda::Stream stream, const std::vector<CallRecord>& calls);

  const std::unique_ptr<RealComm> comm_;
  const CommParts* parts_;
  StreamEngine* kernels_;
  std::unique_ptr<DeviceTrace> trace_;  // null with `kernels_`, which has its own, and until a call is timed
  bool timing_ = false;                 // between begin_launch() and end_launch()
  NcclRelays relays_{*comm_};
};

}  // namespace theseus
