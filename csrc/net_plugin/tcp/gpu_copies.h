// Copies between the pieces of a TCP connection and a GPU's memory. NCCL places its buffers there if this end's NICs
// have GPUDirect, before anybody knows that the other end has no RDMA.
#pragma once

#include <cstdint>
#include <memory>

#include "net_plugin/rdma/memory.h"
#include "transport/verbs/nic_copies.h"

namespace theseus::nccl_net {

class GpuCopies {
 public:
  static Result<std::unique_ptr<GpuCopies>> open(const verbs::Port& port);
  explicit GpuCopies(const verbs::Port& port) : port_(&port) {}

  Result<std::unique_ptr<Region>> add(const Memory& memory) { return registry_.add(memory, {{port_}}); }
  // Both wait for the copy. `region` holds the GPU's side of it.
  Status from_gpu(uint8_t* to, const uint8_t* from, size_t bytes, const Region& region) {
    return copier_->copy({to, from, bytes, /*to_gpu=*/false}, region.keys[0]);
  }
  Status to_gpu(uint8_t* to, const uint8_t* from, size_t bytes, const Region& region) {
    return copier_->copy({to, from, bytes, /*to_gpu=*/true}, region.keys[0]);
  }

 private:
  const verbs::Port* const port_;
  Registry registry_{/*receives=*/true};  // no peer has a queue pair in its domain
  std::unique_ptr<verbs::LoopbackCopier> copier_;
};

}  // namespace theseus::nccl_net
