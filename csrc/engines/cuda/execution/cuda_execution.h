// Launches one communicator's requests on its GPU. Each runs on the user's stream, ordered behind the communicator's
// previous request on whichever stream. Calls return at once.
//
// A captured request is ordered by a plain event behind the previous one of its capture. Graphs are ordered with each
// other and with eager requests by one event that all of them wait for and record, graphs in external nodes.
//
// A request's resources are held until its kernels are known to be done; collect() releases them.
#pragma once

#include <atomic>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <vector>

#include "drivers/cuda/device_activity.h"
#include "engines/cuda/execution/cuda_call.h"

namespace theseus {

class CudaExecution final : public cuda::DeviceActivity::Source {
 public:
  // The arguments outlive this object.
  CudaExecution(CudaDevice& device, CudaKernels& kernels);
  // All kernels must be done.
  ~CudaExecution();
  CudaExecution(const CudaExecution&) = delete;
  CudaExecution& operator=(const CudaExecution&) = delete;

  // Between these two a request may queue any work on `stream`, whose state is `capture`.
  Status begin(cuda::Stream stream, const cuda::Capture& capture);
  Status end(cuda::Stream stream, ResourceTree::Lease lease, const SignatureTag& tag,
             std::shared_ptr<void> held = nullptr);
  // The same for a request without a plan; `held` is the memory that it uses.
  Status end(cuda::Stream stream, std::shared_ptr<void> held);
  // Between begin() and end(): whether the work is being captured into a CUDA graph.
  bool capturing() const { return capturing_; }
  // Before a launch whose TBs wait for those of other ranks: see Residency.
  Status admit(uint64_t blocks, uint64_t resident, cuda::Stream stream);
  // The TBs of `kernel` that can run at once on `stream`, which may have only some of the GPU's multiprocessors.
  Result<uint32_t> room_on(cuda::Stream stream, const CudaKernel& kernel) const;
  // Queues up to device::kMaxGroupedRequests requests, as one launch if that fits. Only the last may divide.
  Status launch(std::span<const CudaCall> calls, cuda::Stream stream);

  // Releases the resources of the requests that oldest_unfinished() has found done. Rarely asks the driver itself.
  Status collect();
  // Waits until all requests are done. After CudaDevice::abort(), they do not wait for peers.
  Status settle();
  // Whether all that was launched is done, replays of graphs included.
  Result<bool> idle();
  bool busy() const override;

  // The oldest request that is not done. Replays of graphs are not seen here. From any thread.
  struct Unfinished {
    uint64_t number = 0;              // counts requests from 1; 0: there is none
    std::optional<SignatureTag> tag;  // of a collective
  };
  Result<Unfinished> oldest_unfinished() const;
  // Whether a request has gone into a graph. From any thread.
  bool has_captured() const { return has_captured_.load(std::memory_order_acquire); }

 private:
  struct InFlight {
    cuda::Event done;
    ResourceTree::Lease lease;
    std::shared_ptr<void> held;
    Unfinished which = {};
  };
  Status divide(const CudaCall& call, cuda::Stream stream);
  Result<cuda::Event> take_event();
  Status end(cuda::Stream stream, InFlight request);
  Status begin_captured(cuda::Stream stream, uint64_t capture);
  Status make_last_request();
  Status record_end(cuda::Stream stream, InFlight& request);
  Result<bool> all_done() const;
  void release_oldest();

  CudaDevice& device_;
  CudaKernels& kernels_;
  cuda::DeviceActivity& activity_;
  uint64_t requests_ = 0;
  mutable std::mutex in_flight_mutex_;          // held to change the list, and by other threads to read it
  std::deque<InFlight> in_flight_;              // in order
  mutable std::atomic<uint64_t> seen_done_{0};  // the newest that oldest_unfinished() found done
  std::vector<InFlight> captured_;              // kept, since graphs may run them any number of times
  std::atomic<bool> has_captured_{false};
  cuda::Event last_request_ = nullptr;  // from the first capture on: the end of the newest request, or replay
  std::map<uint64_t, cuda::Event> last_of_capture_;  // by Capture::id
  std::vector<cuda::Event> free_;
  std::optional<cuda::Stream> last_stream_;  // of the newest request in flight
  bool capturing_ = false;                   // between begin() and end()
  uint64_t capture_ = 0;                     // likewise: its id
  bool launching_ = false;                   // between admit() and end()
};

}  // namespace theseus
