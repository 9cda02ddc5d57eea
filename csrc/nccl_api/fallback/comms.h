// Fallback communicators: the real NCCL's communicators, one for each of this library's that forwards calls. Their
// handles never leave nccl_api.
#pragma once

#include <vector>

#include "base/result.h"
#include "nccl_api/include/nccl.h"
#include "runtime/communicator.h"

namespace theseus::nccl_api {

// Collective: creates the fallback communicators that are missing. The ranks of a communicator that one thread drives
// must come in one call; they join in one group of the real NCCL, each on its own device. Communicators are handled in
// the order given, which is that of the calls that need them. If a rank has no NCCL or another version of it, no rank
// joins: all fail alike, and set *unavailable.
Status create_fallback_comms(const std::vector<Communicator*>& communicators, bool* unavailable = nullptr);

// Null if it has none.
ncclComm_t fallback_comm_of(const Communicator* communicator);
// The same, and the caller must end it.
ncclComm_t take_fallback_comm(const Communicator* communicator);

// Makes a communicator's GPU the calling thread's current device, as the real NCCL requires, and restores the previous
// one. Does nothing on host memory.
class OnDevice {
 public:
  explicit OnDevice(const Communicator& communicator);
  OnDevice(const OnDevice&) = delete;
  OnDevice& operator=(const OnDevice&) = delete;
  ~OnDevice();
  const Status& status() const { return status_; }

 private:
  int before_ = -1;  // -1: nothing to restore
  Status status_;
};

}  // namespace theseus::nccl_api
