// One rank's side of a communicator whose buffers are a GPU's: opened when the ranks have met, null on the host.
// Used under the communicator's lock, but for abort(), drain(), fault(), oldest_unfinished() and release_kernels().
#pragma once

#include <functional>
#include <memory>
#include <vector>

#include "executor/cuda/cuda_departures.h"
#include "executor/cuda/cuda_execution.h"
#include "executor/cuda/cuda_transfer.h"
#include "runtime/communicator.h"
#include "runtime/executors/device_trace.h"
#include "schedule/topology.h"
#include "transport/peer.h"

namespace theseus {

struct Request;

// The driver that THESEUS_DEVICE asks for: cuda, or cuda-emu; null where it says host, or auto, which is the host in
// this release.
Result<cuda::Driver*> device_driver();
// The same for one communicator: null where it asks for host memory.
Result<cuda::Driver*> device_driver(const CommConfig& config);
// The GPU of the calling thread, as a communicator made there would use it; -1 on the host.
Result<int> device_of_thread();

class DeviceRank {
 public:
  // `config` names the GPU. `peers` by rank; empty with one rank. `slot_bytes`: equal on all ranks.
  static Result<std::unique_ptr<DeviceRank>> open(const CommId& communicator, int rank, const std::vector<Peer>& peers,
                                                  const Topology& topology, const CommConfig& config, size_t slot_bytes,
                                                  std::shared_ptr<Departures> departures);
  // Every kernel is done.
  ~DeviceRank();
  // Connections to other hosts, which are this rank's from here on, and whom to tell when they fail: on a thread of its
  // own, until close().
  void use_network(std::unique_ptr<MultiRail> network, std::function<void(const Status&)> on_failure);

  // Until close().
  void trace_into(Trace& trace) { trace_ = std::make_unique<DeviceTrace>(*device_, trace); }
  // See MultiRail::set_urgency.
  void set_urgency(const Urgency& urgency);

  CudaDevice& device() { return *device_; }
  CudaKernels& kernels() { return *kernels_; }

  // Whether kernels may follow a pointer. From any thread.
  Status check_buffer(const char* name, const void* pointer) const;
  // What a launch would have to wait for otherwise.
  Status make_ready(const Request& request);
  // Queues the request on `stream`; `lease` is held until it is done. `divide_by`: see CudaCall.
  Status launch(Request& request, ResourceTree::Lease lease, void* stream, int ranks);

  // Sends and receives.
  CudaTransfers& transfers() { return *transfers_; }

  // Whether all that was launched is done.
  Result<bool> idle() { return execution_->idle(); }
  Result<CudaExecution::Unfinished> oldest_unfinished() const { return execution_->oldest_unfinished(); }
  bool has_captured() const { return execution_->has_captured(); }
  bool has_backlog() const { return device_->proxy() != nullptr && device_->proxy()->backlogged(); }
  // What kernels that are done sent to other hosts is on its way.
  Status flush(const Deadline& deadline);
  // The same for what they have sent so far, though later ones may still run; gives up at the deadline.
  void drain(const Deadline& deadline);
  // The peers on other hosts see this rank's connections end.
  void close_network();
  // See CudaDepartures::inspect. By one thread.
  Result<int> release_kernels() { return stuck_kernels_->inspect(*departures_); }
  // Waits for kernels: with abort() before it, without peers. Nobody hears of failures any more.
  void close();
  // From any thread: kernels that wait for peers leave.
  void abort() { device_->abort(); }
  // What a kernel found wrong.
  struct Fault {
    Status status;         // ok: nothing
    bool unnamed = false;  // calls do not match, and the kernel cannot tell which: see CallHistory
    int missed_rank = -1;  // the kernel needed a message of this rank, which has left
  };
  Fault fault() const;

  // One byte in the GPU's memory, for a barrier.
  void* barrier_byte() const { return barrier_.get(); }

 private:
  // See Staging.
  Status enter(const Request& request, Binding& staged, cuda::Stream stream);
  Status leave(const Request& request, const Binding& staged, cuda::Stream stream);
  Status copy_blocks(const Request& request, const Binding& staged, bool in, cuda::Stream stream);

  int rank_ = 0;
  std::unique_ptr<CudaDevice> device_;
  CudaKernels* kernels_ = nullptr;
  std::unique_ptr<CudaExecution> execution_;
  std::unique_ptr<CudaTransfers> transfers_;
  std::shared_ptr<Departures> departures_;  // null with one rank
  std::unique_ptr<CudaDepartures> stuck_kernels_;
  std::unique_ptr<DeviceTrace> trace_;  // null: none is kept
  DeviceMemory barrier_;
  std::vector<DeviceMemory> staging_;  // the last one is in use, the others may still be
};

}  // namespace theseus
