// Launches one communicator's sends and receives on its GPU. Those of one group, or of one uneven all-to-all, are one
// launch on the caller's stream. Calls return at once; between two ranks transfers keep their order in each direction.
//
// The links are CudaDevice's, on channels that no plan uses, so plans and transfers number their messages separately. A
// link is created when a pair of ranks first uses it.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "engines/cuda/execution/cuda_execution.h"
#include "transport/port.h"

namespace theseus {

struct CudaTransfer {
  bool sends = false;
  int peer = 0;  // another rank
  void* data = nullptr;
  size_t bytes = 0;
  RequestSignature signature;  // what both ends must agree on; `rank` is this one
};

// Data that a rank sends to itself.
struct CudaCopy {
  void* to = nullptr;
  const void* from = nullptr;
  size_t bytes = 0;
};

class CudaTransfers {
 public:
  // The references outlive this object. `ranks`, `rails`, `max_blocks` (GpuProfile): of the communicator.
  CudaTransfers(CudaDevice& device, CudaKernels& kernels, CudaExecution& execution, int ranks, int rails,
                int max_blocks);
  // All kernels must be done.
  ~CudaTransfers();
  CudaTransfers(const CudaTransfers&) = delete;
  CudaTransfers& operator=(const CudaTransfers&) = delete;

  // Prepares the kernel and the links, so that launch() does not wait.
  Status make_ready(const std::vector<CudaTransfer>& transfers);
  // Queues the transfers and copies behind the work on `streams`, and makes later work on these wait for them.
  // `streams`: at least one, all different. The kernel runs on the first, between CudaExecution::begin() and end().
  // Pass `held` to end(), even after a failure.
  Status launch(const std::vector<CudaTransfer>& transfers, const std::vector<CudaCopy>& copies,
                const std::vector<cuda::Stream>& streams, std::shared_ptr<void>& held);

  // Describes the fault of a transfer kernel; ok if `word` (CudaDevice::fault) is not such a fault. From any thread.
  Status fault(uint64_t word) const;
  // The rank whose end marker (transport/gpu/end_marker.h) that kernel found; -1: it found something else.
  int missed_rank(uint64_t word) const;

 private:
  struct Pinned;   // memory for a launch's lists
  struct Pool;     // of such memory
  struct Filled {  // a launch
    device::TransferRequest request{};
    std::shared_ptr<Pinned> lists;  // null: they are in the request
    std::vector<ProxyUse> proxied;
  };
  // The number of links that a transfer's messages are spread over; equal at both ends.
  uint32_t ways_of(const CudaTransfer& transfer) const;
  Connection connection_of(const CudaTransfer& transfer, uint32_t way) const;
  uint64_t messages_of(const std::vector<const CudaTransfer*>& queue, uint32_t way) const;
  Status fill(const std::vector<CudaTransfer>& transfers, Filled& filled);
  Status reserve_cursors(size_t lanes);
  Status run(Filled& filled, cuda::Stream stream);
  Status order(cuda::Stream first, cuda::Stream then);

  CudaDevice& device_;
  CudaKernels& kernels_;
  CudaExecution& execution_;
  int ranks_;
  int rails_;
  uint32_t max_blocks_;
  const CudaKernel* kernel_ = nullptr;
  device::TransferMismatch* found_ = nullptr;  // pinned; kMaxCudaBlocks
  std::vector<DeviceMemory> cursors_;          // new launches use the last; queued ones may still use the others
  std::shared_ptr<Pool> pool_;
  std::map<cuda::Stream, cuda::Event> events_;  // by the stream that they are recorded on
};

}  // namespace theseus
