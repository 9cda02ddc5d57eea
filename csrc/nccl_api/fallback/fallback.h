// Runs the functions that only the real NCCL has (forward.h, and windows) on its communicator. One that all ranks call
// joins NCCL if the communicator has not. Those that wait for the end of a group run after its other calls, together.
#pragma once

#include <functional>

#include "engines/nccl/real_comm.h"
#include "nccl_api/fallback/real_nccl.h"
#include "nccl_api/groups.h"
#include "nccl_api/include/nccl.h"
#include "runtime/communicator.h"

namespace theseus::nccl_api {

// Null if the communicator has not joined the real NCCL. The handle never leaves nccl_api.
inline ncclComm_t real_comm_of(const Communicator& communicator) {
  RealComm* const real = communicator.real_nccl();
  return real == nullptr ? nullptr : static_cast<ncclComm_t>(real->device_handle());
}
// The one that runs the collectives. It is the same, unless RealComm::add_gin() has added a second.
inline ncclComm_t real_comm_of_collectives(const Communicator& communicator) {
  RealComm* const real = communicator.real_nccl();
  return real == nullptr ? nullptr : static_cast<ncclComm_t>(real->handle());
}

// A non-blocking communicator is settled afterwards.
inline Status unless_in_progress(const Status& status) { return status.code() == Code::InProgress ? Status() : status; }

struct FallbackCall {
  const char* function;
  bool all_ranks_call = false;  // all ranks make this call, so it can join the real NCCL
  bool on_stream = false;       // a one-sided transfer or a signal
  std::function<Status(const RealNccl&, ncclComm_t real_comm)> run;
  std::function<void()> after = {};      // runs after success; in a group, at its end
  std::function<Status()> without = {};  // runs instead if the real NCCL is unavailable; empty: the call fails
};

// Runs it now, or at the end of the open group if NCCL would defer it too.
ncclResult_t submit_fallback(Communicator* communicator, FallbackCall call);

// At the outermost end of a group: runs the queued calls, or drops them if `run` is false because the group has failed.
// A `simulated` group moves no data.
Status end_forwarded_group(bool run, bool simulated);

// Ends a communicator, and with it the handles that the real NCCL has made for it.
Status forget_and_end(Communicator* communicator, Ending ending);

}  // namespace theseus::nccl_api
