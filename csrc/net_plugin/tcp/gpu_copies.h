// Copies between the pieces of a TCP connection and a GPU's memory. NCCL places its buffers there if this end's NICs
// have GPUDirect, before anybody knows that the other end has no RDMA.
//
// The NIC copies, over a queue pair that is connected to itself. A copy by CUDA would wait for a cudaFree in another
// thread, which waits for NCCL's kernel, which waits for the copy.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "net_plugin/rdma/memory.h"

namespace theseus::nccl_net {

class GpuCopies {
 public:
  // `most_bytes`: of one copy.
  static Result<std::unique_ptr<GpuCopies>> open(const verbs::Port& port, size_t most_bytes);
  GpuCopies(const verbs::Port& port, size_t most_bytes) : port_(&port), staging_(most_bytes) {}

  Result<std::unique_ptr<Region>> add(const Memory& memory) { return registry_.add(memory, {&port_, 1}); }
  // Both wait for the copy. `region` holds the GPU's side of it.
  Status from_gpu(uint8_t* to, const uint8_t* from, size_t bytes, const Region& region);
  Status to_gpu(uint8_t* to, const uint8_t* from, size_t bytes, const Region& region);

 private:
  Status connect();
  verbs::abi::Segment staged(size_t bytes) const;
  Status read(const uint8_t* from, size_t bytes, const Region& region);
  Status await_completion();

  const verbs::Port* const port_;
  Registry registry_{/*receives=*/true};  // no peer has a queue pair in its domain
  std::vector<uint8_t> staging_;
  std::unique_ptr<verbs::Registration> registration_;
  std::shared_ptr<verbs::CompletionQueue> completions_;
  std::shared_ptr<verbs::QueuePair> pair_;
};

}  // namespace theseus::nccl_net
