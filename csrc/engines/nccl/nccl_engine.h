// The engine that hands requests to the real NCCL, in batches (nccl_batch.h).
#pragma once

#include <atomic>
#include <memory>

#include "engines/device_trace.h"
#include "engines/nccl/nccl_rails.h"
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

  void abort_work() override;
  DeviceBytes device_bytes() const override;
  Status suspend() override { return on_each(&RealComm::suspend); }
  Status resume() override { return on_each(&RealComm::resume); }
  // These three are as in RealComm.
  Status async_error() const;
  Status finalize() { return on_each(&RealComm::finalize); }
  Status destroy() { return on_each(&RealComm::destroy); }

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

  // --- Healing, for a communicator that works on GPUs.
  // As in StreamEngine.
  bool can_time(void* stream) const;
  // The first call starts the creation, and is collective. Returns NcclRails::outcome().
  std::optional<Status> create_rails(Bulletin& bulletin);
  // Null until then. From any thread.
  NcclRails* rails() const { return rails_.load(std::memory_order_acquire); }
  NcclRelays& relays() { return relays_; }

 private:
  Status on_each(Status (RealComm::*call)());
  void begin_timing(cuda::Stream stream, const std::vector<CallRecord>& calls);

  const std::unique_ptr<RealComm> comm_;
  const CommParts* parts_;
  StreamEngine* kernels_;
  std::unique_ptr<DeviceTrace> trace_;  // null with `kernels_`, which has its own, and until a call is timed
  bool timing_ = false;                 // between begin_launch() and end_launch()
  NcclRelays relays_{*comm_};
  std::unique_ptr<NcclRails> owned_rails_;
  std::atomic<NcclRails*> rails_{nullptr};
};

}  // namespace theseus
