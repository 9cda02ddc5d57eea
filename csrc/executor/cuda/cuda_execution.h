// Requests of one communicator on its GPU: each a launch on the user's stream, behind the communicator's request before
// it, whatever stream that was on. Calls return at once.
//
// What a request works with is held (`Hold`) until its kernels are done; collect() lets go of that.
#pragma once

#include <atomic>
#include <deque>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "executor/binding.h"
#include "executor/cuda/cuda_builder.h"

namespace theseus {

struct CudaCall {
  CudaResources resources;
  Binding binding;                  // of the buffers that the plan works on; piece_bytes is not looked at
  const void* scalar_at = nullptr;  // of the factor of what is read from Input, if binding.scalar is null
  int divide_by = 0;                // integer Avg: what Output is divided by; 0: nothing
  size_t output_elements = 0;
};

class CudaExecution {
 public:
  // Both outlive it.
  CudaExecution(CudaDevice& device, CudaKernels& kernels) : device_(device), kernels_(kernels) {}
  // Every kernel is done.
  ~CudaExecution();
  CudaExecution(const CudaExecution&) = delete;
  CudaExecution& operator=(const CudaExecution&) = delete;

  // Between these two a request may queue any work on `stream`.
  Status begin(cuda::Stream stream);
  Status end(cuda::Stream stream, ResourceTree::Lease lease, const SignatureTag& tag);
  // The same for a request without a plan; `held` is what it works with.
  Status end(cuda::Stream stream, std::shared_ptr<void> held);
  // Between them: whether the work goes into a CUDA graph.
  bool capturing() const { return capturing_; }
  // Before a launch whose TBs wait for those of other ranks: see Residency.
  Status admit(uint64_t blocks, uint64_t resident, cuda::Stream stream);
  // Queues the kernels of a request.
  Status launch(const CudaCall& call, cuda::Stream stream);

  // Lets go of what requests held that are done by now.
  Status collect();
  // Waits until all are done: with CudaDevice::abort() before it, without peers.
  Status settle();
  // Whether all that was launched is done.
  Result<bool> idle();

  // The oldest request that is not done; what graphs replay is not known here. From any thread.
  struct Unfinished {
    uint64_t number = 0;              // counts requests from 1; 0: there is none
    std::optional<SignatureTag> tag;  // of a collective
  };
  Result<Unfinished> oldest_unfinished() const;
  // Whether a request has gone into a graph. From any thread.
  bool has_captured() const { return has_captured_.load(std::memory_order_acquire); }

 private:
  struct UnderWay {
    cuda::Event done;
    ResourceTree::Lease lease;
    std::shared_ptr<void> held;
    int launches;  // of those that wait for other ranks
    Unfinished which = {};
  };
  Result<cuda::Event> take_event();
  Status end(cuda::Stream stream, UnderWay request);
  // The kernels of a request are done.
  void let_go(const UnderWay& request);
  void let_go_of_oldest();

  CudaDevice& device_;
  CudaKernels& kernels_;
  uint64_t requests_ = 0;
  mutable std::mutex under_way_mutex_;  // to change the list, and for other threads to read it
  std::deque<UnderWay> under_way_;      // in order
  mutable uint64_t seen_done_ = 0;      // the newest that oldest_unfinished() found done; under the same mutex
  std::vector<UnderWay> captured_;      // graphs may run them again and again, so these stay
  std::atomic<bool> has_captured_{false};
  std::vector<cuda::Event> free_;
  std::optional<cuda::Stream> last_stream_;  // of the newest request that is under way
  bool capturing_ = false;                   // between begin() and end()
  int launches_ = 0;                         // likewise
};

}  // namespace theseus
