// The scratch buffers of a communicator's proofs (plans/plan_proofs.h). Its launches run one after the other, so all
// proofs share them, and host functions on the stream write the input and compare the output.
#pragma once

#include <memory>
#include <vector>

#include "engines/cuda/execution/cuda_device.h"
#include "engines/plans/plan_proofs.h"
#include "ranks/calls/binding.h"
#include "ranks/rank_control.h"

namespace theseus {

class ProofBuffers {
 public:
  ProofBuffers(CudaDevice& device, RankControl& control) : device_(device), control_(control) {}

  // For an input and an output of up to `bytes` each.
  Status reserve(size_t bytes);
  // No launch may use them any more.
  void clear() { buffers_.clear(); }

  // Must live until the stream has passed what leave() queues.
  struct Use {
    ProofBuffers* owner;
    std::shared_ptr<Proof> proof;
    uint8_t* on_host;
    device::U64* failed;  // pinned; as in device::Progress
    size_t compared = 0;
  };
  std::shared_ptr<Use> use(std::shared_ptr<Proof> proof);
  // Points `binding` at the buffers, and queues the input.
  Status enter(Use& use, bool in_place, Binding& binding, cuda::Stream stream);
  // Queues the comparison, which sets the proof's outcome if it is wrong or the last.
  Status leave(Use& use, const Binding& binding, cuda::Stream stream);

 private:
  struct Buffers {
    size_t bytes;
    DeviceMemory on_gpu;
    std::shared_ptr<void> on_host;
  };
  void compare(Use& use);

  CudaDevice& device_;
  RankControl& control_;
  std::vector<Buffers> buffers_;  // new proofs use the last one; queued ones may still use the others
};

}  // namespace theseus
