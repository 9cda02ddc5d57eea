// Forwards calls to the real NCCL, on a fallback communicator (comms.h): the operations that THESEUS_FALLBACK names
// (the ranks compare it at the rendezvous), and the functions that only the real NCCL has (forward.h).
//
// Under THESEUS_DEVICE=auto, a communicator on GPUs joins the real NCCL itself (engines/nccl/real_comm.h), and runs
// collectives there. That one then also serves as the fallback communicator.
//
// Any other fallback communicator is created at the first forwarded call that all ranks make. Only some ranks make a
// send or receive, so with SendRecv in THESEUS_FALLBACK it is created together with the communicator. In a group,
// forwarded calls run at the end, after this library's own, in one group of the real NCCL.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <vector>

#include "drivers/nccl/calls.h"
#include "nccl_api/fallback/real_nccl.h"
#include "nccl_api/groups.h"
#include "nccl_api/include/nccl.h"
#include "runtime/communicator.h"

namespace theseus::nccl_api {

// A set of Collective, as bits; read from the setting whenever a communicator is handed out.
inline std::atomic<uint32_t> fallback_operations{0};
// Those that never fall back. With THESEUS_DETERMINISTIC these are the reductions: NCCL adds in an order of its own.
inline std::atomic<uint32_t> kept_operations{0};
void read_fallback();

inline bool falls_back(Collective collective) {
  return (fallback_operations.load(std::memory_order_relaxed) >> static_cast<int>(collective) & 1) != 0;
}
// The same for one communicator. If its network is the real NCCL's (THESEUS_NET), everything falls back, except
// SendRecv on a non-blocking one: there is no point at which all its ranks could create the fallback communicator.
inline bool falls_back(const Communicator& communicator, Collective collective) {
  const bool named = falls_back(collective) ||
                     (communicator.forwards() && (collective != Collective::SendRecv || communicator.blocking()) &&
                      (kept_operations.load(std::memory_order_relaxed) >> static_cast<int>(collective) & 1) == 0);
  return named && communicator.real_nccl() == nullptr;
}

// A call for a fallback communicator.
struct FallbackCall {
  const char* function;
  bool all_ranks_call = false;  // all ranks make this call, so it can create the fallback communicator
  std::function<Status(const RealNccl&, ncclComm_t real_comm)> run;
  std::function<void()> after = {};      // runs after success; in a group, at its end
  std::function<Status()> without = {};  // runs instead if the real NCCL is unavailable; empty: the call fails
};

// Each runs now, or at the end of the open group.
ncclResult_t submit_fallback(Communicator* communicator, FallbackCall call);
ncclResult_t forward(Communicator* communicator, const char* function, const nccl::Call& call);

// At the outermost end of a group: runs the queued calls, or drops them if `run` is false because the group has failed.
Status end_forwarded_group(bool run);

// Creates the fallback communicators that are needed before the first call (SendRecv), for communicators that are
// ready.
Status create_early_fallback_comms(const std::vector<Communicator*>& communicators);

// Ends a communicator and its fallback communicator.
Status end_both(Communicator* communicator, Ending ending);

// The asynchronous error of the fallback communicator; ok if there is none.
Status fallback_comm_error(const Communicator* communicator);

}  // namespace theseus::nccl_api
