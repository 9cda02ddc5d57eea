// Copies between the pieces of a TCP connection and a GPU's memory. NCCL places its buffers there if this end's NICs
// have GPUDirect, before anybody knows that the other end has no RDMA.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "drivers/cuda/api.h"

namespace theseus::nccl_net {

class GpuCopies {
 public:
  // For the GPU that holds `memory`.
  static Result<std::unique_ptr<GpuCopies>> open(const void* memory);
  GpuCopies(cuda::Driver& driver, int device, cuda::Stream stream)
      : driver_(driver), device_(device), stream_(stream) {}
  ~GpuCopies() { (void)driver_.destroy_stream(device_, stream_); }
  GpuCopies(const GpuCopies&) = delete;
  GpuCopies& operator=(const GpuCopies&) = delete;

  // Both wait for the copy.
  Status copy(void* to, const void* from, size_t bytes);
  // Into memory that a kernel may poll: the flag at the end of a line becomes valid only after the rest of it.
  Status copy_lines(uint8_t* to, const uint8_t* from, size_t bytes);

 private:
  cuda::Driver& driver_;
  const int device_;
  const cuda::Stream stream_;
  std::vector<uint8_t> without_flags_;
};

}  // namespace theseus::nccl_net
